"""The largest possible speedup of the CPU kernels on many cores, calculated from their tasks."""
