"""The engine's own kernels for CPUs, and what calls them."""
