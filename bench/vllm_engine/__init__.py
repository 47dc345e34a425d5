"""Benchmarks of the vLLM engine. They need vLLM, and a GPU unless tests.vllm.on_cpu starts them."""
