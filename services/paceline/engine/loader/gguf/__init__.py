"""Reads GGUF files, and converts them to model folders."""
