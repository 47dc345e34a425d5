"""Model families, formats, kernels and templates, tested on tiny models against reference implementations."""
