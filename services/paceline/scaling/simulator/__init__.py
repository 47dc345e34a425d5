"""A cluster made of its measured curves, to try sizes and policies on a trace before buying a GPU."""
