"""Quantised models: their quality, speed beside llama.cpp, and memory."""
