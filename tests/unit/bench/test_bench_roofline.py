"""Floors of matmuls and steps: their arithmetic, and the probe's coverage of the kernel variants."""

import math
import shutil

import pytest
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.variants import VARIANTS

from bench.engine.floor import Matmul
from bench.engine.roofline.matmuls import PassCost
from bench.engine.roofline.probe import PEAKS, Probe, Stream

COST = PassCost.from_matmuls([Matmul(10, 4), Matmul(4, 10)], bytes_per_weight=2)


def test_weights_are_read_once_and_take_two_operations_per_row() -> None:
    assert (COST.num_weights, COST.weight_bytes) == (80, 160)
    assert COST.read_s(40.0) == 4.0
    assert [COST.compute_s(rows, 320.0) for rows in (1, 8, 64)] == [0.5, 4.0, 32.0]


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
