"""vLLM's own CUDA graph dispatcher, with the default sizes of an H100 and nothing captured."""

import copy
from unittest import mock

import torch
from vllm.config import CompilationConfig, CUDAGraphMode
from vllm.v1.worker.gpu.cudagraph_utils import CudaGraphManager

MODE = CUDAGraphMode.FULL_AND_PIECEWISE


def h100_dispatcher(vllm_config, batch_sizes=None):
    """Call it while an engine with this configuration runs in this process. Only Blackwell has other defaults."""
    config = _on_h100(vllm_config, batch_sizes)
    lengths = config.get_decode_cudagraph_query_lens(config.uniform_decode_query_len)
    return _as_if_captured(CudaGraphManager(config, torch.device("cpu"), CUDAGraphMode.NONE, lengths))


def head_dispatchers(speculator, batch_sizes):
    """Return those that a running head would make for its own steps."""
    speculator = copy.copy(speculator)
    speculator.vllm_config = _on_h100(speculator.vllm_config, batch_sizes)
    speculator.init_cudagraph_manager(CUDAGraphMode.NONE)
    return [_as_if_captured(value) for value in vars(speculator).values() if isinstance(value, CudaGraphManager)]


def captured_head_lengths(speculator, batch_sizes):
    """Return the lengths for which a head that drafts token by token would capture graphs with FlashAttention."""
    [manager] = (one for one in head_dispatchers(speculator, batch_sizes) if one.decode_query_len == 1)
    on_gpu = {"decode_cudagraph_manager": manager, "supports_decode_metadata_update": True}
    with mock.patch.dict(vars(speculator), on_gpu), mock.patch.object(CudaGraphManager, "capture"):
        speculator.capture()
    return {graph.num_speculative_tokens for graphs in manager._capture_descs.values() for graph in graphs}


def _on_h100(vllm_config, batch_sizes):
    config = copy.copy(vllm_config)
    config.model_config = copy.copy(config.model_config)
    config.model_config.enforce_eager = False
    config.compilation_config = CompilationConfig(
        cudagraph_mode=MODE, decode_cudagraph_capture_request_sizes=batch_sizes
    )
    config._set_cudagraph_sizes()
    return config


def _as_if_captured(manager):
    """It was made without a mode, because any other needs a memory pool."""
    manager.cudagraph_mode = MODE
    manager._init_candidates()
    manager._graphs_captured = True
    return manager


def gets_full_graph(dispatcher, rows):
    """``rows`` are those of each request in a step without prefills."""
    uniform = rows[0] if len(set(rows)) == 1 else None
    return dispatcher.dispatch(len(rows), sum(rows), uniform, 0, max(rows)).cg_mode == CUDAGraphMode.FULL
