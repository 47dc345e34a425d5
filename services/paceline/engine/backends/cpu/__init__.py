"""The CPU backend: C++ kernels and their bindings. Only ``backends.registry`` may import it."""
