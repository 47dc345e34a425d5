"""Benchmarks of speculative decoding and drafter training."""
