"""Finds the GPUs of a local cluster and plans their memory, without importing vLLM or torch."""
