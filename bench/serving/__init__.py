"""Benchmarks of the serving path."""
