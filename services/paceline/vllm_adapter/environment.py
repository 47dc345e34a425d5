"""The environment variables with which a verifier starts vLLM, unless the user has set them."""

from __future__ import annotations

import os

DEFAULTS = {
    "VLLM_WORKER_MULTIPROC_METHOD": "spawn",  # the verifier has threads, so it must not fork
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",  # the scheduler runs in the verifier's process
    "VLLM_LOGGING_STREAM": "ext://sys.stderr",  # standard output carries the ready line
    "VLLM_NO_USAGE_STATS": "1",
    "PYTHONSAFEPATH": "1",  # vLLM runs `python -m` to inspect models, which would import from the working directory
}


def set_defaults() -> None:
    """Call this before importing vLLM, which configures its logging on import."""
    for name, value in DEFAULTS.items():
        os.environ.setdefault(name, value)
    # vLLM refuses expandable segments with any KV connector, as some register device memory for RDMA. Ours registers
    # none. vLLM checks only the variable's older name, and torch reads both.
    if allocator := os.environ.pop("PYTORCH_CUDA_ALLOC_CONF", ""):
        os.environ["PYTORCH_ALLOC_CONF"] = allocator
