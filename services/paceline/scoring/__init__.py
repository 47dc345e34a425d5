"""Scorers, which grade the answer of a model. They need no cluster, so benchmarks can use them too."""
