"""The roofline of matmuls on this machine, measured by code that shares nothing with the kernels."""
