"""Floors of matmuls and steps: their arithmetic, and the probe's coverage of the kernel variants."""

from __future__ import annotations

import math
import shutil

import pytest
import torch
import transformers
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.variants import VARIANTS

from bench.engine.floor import Matmul
from bench.engine.formats import ROWS, StepCost, judge, verify_plans
from bench.engine.roofline.matmuls import PassCost
from bench.engine.roofline.probe import PEAKS, Peaks, Probe, Stream
from tests.congruence.engine_tiny import COMMON, tiny_engine
from tests.congruence.test_engine_native import kernels_or_skip

COST = PassCost.from_matmuls([Matmul(10, 4), Matmul(4, 10)], bytes_per_weight=2)


def test_weights_are_read_once_and_take_two_operations_per_row() -> None:
    assert (COST.num_weights, COST.weight_bytes) == (80, 160)
    assert COST.read_s(40.0) == 4.0
    assert [COST.compute_s(rows, 320.0) for rows in (1, 8, 64)] == [0.5, 4.0, 32.0]


LAYERS, HEAD = 2 * (4 * 64 * 64 + 3 * 64 * 128), 256 * 64  # weights of the model below


@pytest.mark.parametrize(
    ("weights", "peak", "weight_bytes"),
    [
        ("", "floats", 2 * (LAYERS + HEAD)),
        ("w8a8", "integers", 34 * (LAYERS + HEAD) // 32),
        ("int4", "integers", (20 * LAYERS + 34 * HEAD) // 32),
    ],
)
def test_a_step_costs_every_packed_matrix_once_and_samples_every_row(weights, peak, weight_bytes):
    kernels_or_skip(torch.bfloat16)
    sizes = {"hidden_size": 64, "intermediate_size": 128, "vocab_size": 256, "num_hidden_layers": 2}
    config = transformers.LlamaConfig(**COMMON | sizes | {"num_attention_heads": 2, "num_key_value_heads": 2})
    engine = tiny_engine(config, torch.bfloat16, weights=weights)
    cost = StepCost.from_engine(engine, Peaks("floats", "integers"))
    assert cost == StepCost(weight_bytes, 512, {peak: LAYERS + HEAD})
    assert cost.memory_s(8, 2.0) == (weight_bytes + 72 * 512) / 2
    assert cost.compute_s(8, {peak: LAYERS + HEAD}) == 16
    assert tuple(len(engine.forward(plan)) for plan in verify_plans(engine).values()) == ROWS


def test_a_step_is_judged_by_its_larger_floor():
    assert judge("", 8, [(1.2, 1.0, 0.1), (1.2, 0.1, 1.0)] * 3)
    assert [rows for rows in ROWS if not judge("", rows, [(1.4, 1.0, 1.0)] * 5)] == [1, 8, 16]


def test_a_disturbed_probe_hides_no_miss():
    assert not judge("", 16, [(1.4, 1.0, 1.0)] * 4 + [(1.4, 2.0, 3.5)])


needs_compiler = pytest.mark.skipif(shutil.which("c++") is None, reason="the probe is compiled where it runs")


@needs_compiler
def test_there_is_a_peak_for_every_variant() -> None:
    assert set(PEAKS) == {variant.name for variant in VARIANTS}
    probe = Probe(threads=2)
    assert {peak for variant in native.variants() for peak in PEAKS[variant.name]} <= set(probe.names)
    for name in probe.names:
        assert math.isfinite(probe.peak(name))
        assert probe.peak(name) > 0


@needs_compiler
@pytest.mark.parametrize("threads", [1, 3])
def test_a_stream_reads_at_least_the_requested_size(threads: int) -> None:
    stream = Stream(Probe(threads), 1_000_001)
    assert stream.size >= 1_000_001
    assert stream.size % (threads * 2048) == 0  # divides evenly among each thread's streams
    assert stream.rate() > 0
