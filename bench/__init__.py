"""Benchmarks: the source of every figure in the documentation. ``python -m bench`` lists them."""
