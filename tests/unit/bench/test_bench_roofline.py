"""The roofline of products: its arithmetic, and a probe that knows every variant's instructions."""

from __future__ import annotations

import math
import shutil

import pytest
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.variants import VARIANTS

from bench.engine.floor import Product
from bench.engine.roofline.probe import Probe, Stream
from bench.engine.roofline.products import PEAKS, Pass

WHOLE = Pass.of([Product(10, 4), Product(4, 10)], bytes_each=2)


def test_weights_are_read_once_and_each_multiplied_and_added_for_every_row() -> None:
    assert (WHOLE.weights, WHOLE.weight_bytes) == (80, 160)
    assert WHOLE.reading_s(40.0) == 4.0
    assert [WHOLE.computing_s(rows, 320.0) for rows in (1, 8, 64)] == [0.5, 4.0, 32.0]


needs_compiler = pytest.mark.skipif(shutil.which("c++") is None, reason="the probe is compiled where it runs")


@needs_compiler
def test_there_is_a_peak_for_every_variant() -> None:
    assert set(PEAKS) == {variant.name for variant in VARIANTS}
    probe = Probe(threads=2)
    assert {PEAKS[variant.name] for variant in native.variants()} <= set(probe.names)
    for name in probe.names:
        assert math.isfinite(probe.peak(name))
        assert probe.peak(name) > 0


@needs_compiler
@pytest.mark.parametrize("threads", [1, 3])
def test_a_stream_reads_all_it_was_asked_to(threads: int) -> None:
    stream = Stream(Probe(threads), 1_000_001)
    assert stream.size >= 1_000_001
    assert stream.size % (threads * 2048) == 0  # what each thread's streams divide
    assert stream.rate() > 0
