"""Tests on vLLM's own wheel, with its Triton kernels interpreted on the CPU. `make vllm` runs them."""
