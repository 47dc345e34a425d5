"""Draft models on vLLM's model runner."""
