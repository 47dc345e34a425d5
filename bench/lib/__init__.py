"""Helpers shared by benchmarks, acceptance runs and tests."""
