"""Benchmarks of the autoscaler and the simulator."""
