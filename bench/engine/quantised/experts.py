"""The memory that one decode step of a mixture of experts reads, as the page tables record it."""

from __future__ import annotations

import re
from argparse import Namespace
from functools import partial
from pathlib import Path
from typing import Any

import torch
import transformers
from paceline.engine import probe
from paceline.engine.prepare import TorchOptions
from paceline.engine.torch_engine import TorchEngine

from bench.lib import stats

NUM_EXPERTS, NUM_ACTIVE = 16, 2
_NUM_LAYERS, _HIDDEN, _INNER = 2, 2048, 4096  # an expert spans 24 huge pages, the unit of the count
_REPEATS = 15


def _engine(num_active: int) -> TorchEngine:
    config = transformers.MixtralConfig(
        vocab_size=1024, hidden_size=_HIDDEN, intermediate_size=_INNER, num_hidden_layers=_NUM_LAYERS,
        num_attention_heads=16, num_key_value_heads=4, num_local_experts=NUM_EXPERTS, num_experts_per_tok=num_active,
    )  # fmt: skip
    torch.manual_seed(0)
    auto: Any = transformers.AutoModelForCausalLM
    model = auto.from_config(config, dtype=torch.bfloat16)
    return TorchEngine(model, model_id="experts", fingerprint="experts", options=TorchOptions(kv_tokens=64))


def _referenced_mb(engine: TorchEngine, scratch: probe.Scratch) -> float:
    Path("/proc/self/clear_refs").write_text("1")
    engine.forward(probe.cost_plan(scratch, 1, engine.info.vocab_size), scratch)
    found = re.search(r"^Referenced:\s+(\d+) kB", Path("/proc/self/smaps_rollup").read_text(), re.MULTILINE)
    assert found is not None
    return int(found[1]) * 1024 / 1e6


async def measure(_arguments: Namespace) -> bool:
    """The reference is the same model with every expert active, which also reads the interpreter's own pages."""
    engines = [_engine(NUM_ACTIVE), _engine(NUM_EXPERTS)]
    scratch = engines[0].scratch(probe.cost_tokens(1))
    steps = [
        partial(engine.forward, probe.cost_plan(scratch, 1, engine.info.vocab_size), scratch) for engine in engines
    ]
    sparse_s, dense_s = stats.interleaved(_REPEATS, *steps)
    sparse_mb, dense_mb = (_referenced_mb(engine, scratch) for engine in engines)
    expert_mb = _NUM_LAYERS * 3 * _HIDDEN * _INNER * 2 / 1e6
    shared_mb = dense_mb - NUM_EXPERTS * expert_mb
    print(f"random weights, {NUM_EXPERTS} experts of {expert_mb:.0f} MB, and {shared_mb:.0f} MB read by every step")
    print(f"all active: {dense_mb:.0f} MB read, {stats.millis(dense_s)} ms")
    print(f"{NUM_ACTIVE} active: {sparse_mb:.0f} MB read, {stats.millis(sparse_s)} ms")
    print(f"step time relative to that with all experts: {stats.ratio(sparse_s, dense_s)}")
    return stats.at_most(
        "memory read relative to active weights", sparse_mb / (shared_mb + NUM_ACTIVE * expert_mb), 1.1
    )
