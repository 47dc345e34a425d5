"""vLLM as a verifier engine, and a plugin for ``vllm serve``. No other package imports vLLM.

Much of what is used here is internal to vLLM, so exactly one release is supported; see ``release``. Start with
``engine``, which drives vLLM's scheduler. ``worker``, ``speculator`` and ``logits_processor`` run in vLLM's workers.
"""
