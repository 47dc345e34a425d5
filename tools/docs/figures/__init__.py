"""Fills the benchmarks page and the README's speed table from the reports in ``bench/results``."""
