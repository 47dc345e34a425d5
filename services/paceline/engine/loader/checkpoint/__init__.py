"""Reads a model folder: its files, configuration and tensors."""
