"""vLLM's Triton operators for recurrent layers, which it replaces with compiled ones on a CPU."""

import functools
import importlib.util
from unittest import mock


@functools.cache
def load(name):
    """Return a second copy of a module of vLLM's Mamba operators, as a GPU would import it."""
    from vllm.platforms import current_platform

    spec = importlib.util.find_spec(f"vllm.model_executor.layers.mamba.ops.{name}")
    module = importlib.util.module_from_spec(spec)
    with mock.patch.object(type(current_platform), "is_cpu", return_value=False):
        spec.loader.exec_module(module)
    return module
