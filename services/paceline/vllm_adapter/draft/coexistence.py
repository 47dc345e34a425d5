"""Lets a draft model and its learned versions run in one process, where vLLM expects a single engine."""

import gc

from vllm.compilation.wrapper import remove_bytecode_hooks
from vllm.v1.engine.core import EngineCore
from vllm.v1.worker.utils import clear_layer_kv_caches
from vllm.v1.worker.workspace import current_workspace_manager, is_workspace_manager_initialized


def current_workspace() -> object:
    """An engine must hold on to this: its CUDA graphs point into it, and vLLM drops it when the next engine starts."""
    return current_workspace_manager() if is_workspace_manager_initialized() else None


def unload(core: EngineCore) -> None:
    """Release an idle engine's weights, KV cache and graphs.

    ``shutdown`` would also destroy the process groups, workspaces and graph pool that the other engines use.
    """
    runner = core.model_executor.driver_worker.model_runner
    clear_layer_kv_caches(runner.model.modules())
    remove_bytecode_hooks(runner.model)
    core.vllm_config.compilation_config.static_forward_context.clear()
    if runner.extensible_kv_cache is not None:
        runner.extensible_kv_cache.free()
    vars(runner).clear()
    gc.unfreeze()  # vLLM freezes the heap as it starts
