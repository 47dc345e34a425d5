"""Keeps a head to its own length, while steps verify longer lookups. vLLM has one length for both.

A head that drafts a whole block at once, such as DFlash, would attend to a longer block than it was trained on. One
that drafts token by token can stop early, but would capture a graph for every width.
"""

import copy
from typing import Any

import torch
from torch import Tensor
from vllm.config import VllmConfig
from vllm.v1.worker.gpu.spec_decode import init_speculator

from paceline.vllm_adapter.step_inputs import HEAD_DEPTH_KEY


def restore_batch_size(config: VllmConfig, max_requests: int) -> None:
    """vLLM has lowered it to the requests whose blocks would fit a step if they were as long as lookups."""
    scheduler = config.scheduler_config
    block_tokens = config.additional_config[HEAD_DEPTH_KEY] + 1
    scheduler.max_num_active_seqs = max(1, min(max_requests, scheduler.max_num_batched_tokens // block_tokens))


def capture_only_own_lengths(speculator: Any) -> None:
    """For a head that drafts token by token. vLLM unrolls its steps into one graph for each length in the schedule."""
    capture = speculator.capture

    def capture_own_lengths() -> None:
        manager = speculator.decode_cudagraph_manager
        config = manager.vllm_config = copy.copy(manager.vllm_config)
        spec = config.speculative_config = copy.copy(config.speculative_config)
        depth = max(2, config.additional_config[HEAD_DEPTH_KEY])  # vLLM expects at least one graph
        schedule = spec.num_speculative_tokens_per_batch_size
        spec.num_speculative_tokens_per_batch_size = [
            (first, last, min(width, depth)) for first, last, width in schedule
        ]
        capture()

    speculator.capture = capture_own_lengths


def block_speculator(runner: Any) -> Any:
    """Return a replacement for a model runner's speculator, which has not loaded its model yet."""
    width = runner.num_speculative_steps
    config = copy.copy(runner.vllm_config)
    config.scheduler_config = copy.copy(config.scheduler_config)  # on a CPU, loading it turns async scheduling off
    config.speculative_config = copy.copy(config.speculative_config)
    config.speculative_config.num_speculative_tokens = config.additional_config[HEAD_DEPTH_KEY]
    speculator = init_speculator(config, runner.device, runner.req_states)
    propose = speculator.propose

    def propose_padded(*args: Any, **kwargs: Any) -> Tensor:
        drafts = propose(*args, **kwargs)
        return torch.nn.functional.pad(drafts, (0, width - drafts.shape[1]), value=-1)

    speculator.propose = propose_padded
    return speculator
