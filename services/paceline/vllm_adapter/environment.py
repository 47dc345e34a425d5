"""The environment variables with which a worker starts vLLM, unless the user has set them."""

from __future__ import annotations

import os
from collections.abc import Mapping

OLD_ALLOCATOR_VARIABLE = "PYTORCH_CUDA_ALLOC_CONF"
DEFAULTS = {
    "VLLM_WORKER_MULTIPROC_METHOD": "spawn",  # the process has threads, so it must not fork
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",  # the scheduler runs in the process that drives it
    "VLLM_LOGGING_STREAM": "ext://sys.stderr",  # standard output carries the ready line
    "VLLM_NO_USAGE_STATS": "1",
    "PYTHONSAFEPATH": "1",  # vLLM runs `python -m` to inspect models, which would import from the working directory
}


def for_engine(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a process that runs vLLM."""
    variables = DEFAULTS | dict(environ)
    # vLLM refuses expandable segments with any KV connector, as some register device memory for RDMA. Ours registers
    # none. vLLM checks only the variable's older name, and torch reads both.
    if allocator := variables.pop(OLD_ALLOCATOR_VARIABLE, ""):
        variables["PYTORCH_ALLOC_CONF"] = allocator
    return variables


def set_defaults() -> None:
    """Call this before importing vLLM, which configures its logging on import."""
    os.environ.update(for_engine(os.environ))
    os.environ.pop(OLD_ALLOCATOR_VARIABLE, None)
