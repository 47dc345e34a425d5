"""Batch-invariant layers: linear, attention and quantised weights."""
