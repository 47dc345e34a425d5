"""The least that matrix products could take on this machine, measured by code that shares nothing with the kernels."""
