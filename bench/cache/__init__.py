"""Benchmarks of the prefix cache."""
