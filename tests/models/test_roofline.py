"""The roofline measurements of `paceline doctor`."""

import json

import pytest
import torch
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.roofline import DEMO_SHAPES, ROW_COUNTS, PeakRates, measure
from paceline.engine.loader import names, resolver

from tests.models.engine_tiny import variant_kernels
from tests.support.waiting import until_blocking

NAMES = [variant.name for variant in native.variants()]


@pytest.mark.parametrize("name", NAMES)
def test_every_variant_is_compared_with_the_roofline(name: str) -> None:
    rates = measure(variant_kernels(name, torch.bfloat16), ((96, 64), (32, 128)), repeats=2)
    assert [timing.rows for timing in rates.matmuls] == list(ROW_COUNTS)
    assert all(timing.seconds > 0 for timing in rates.matmuls)
    memory_s = (96 * 64 + 32 * 128) * 2 / rates.read_bytes_s
    for timing in rates.matmuls:
        arithmetic_s = (96 * 64 + 32 * 128) * 2 * timing.rows / rates.operations_s
        assert timing.bound == ("memory" if memory_s > arithmetic_s else "arithmetic")
        assert timing.roofline_ratio == pytest.approx(timing.seconds / max(memory_s, arithmetic_s))


@pytest.mark.skipif(len(NAMES) < 2, reason="no kernels for this processor")
def test_wider_registers_have_a_higher_peak() -> None:
    data, peaks = torch.ones(1 << 20, dtype=torch.uint8), []
    for variant in native.variants():
        peaks.append(PeakRates(variant_kernels(variant.name, torch.bfloat16).library, 1))
        assert peaks[-1].read_rate(data) > 0
    rates = [0.0] * len(peaks)

    def widest_is_faster() -> bool:
        rates[:] = [max(rate, peak.operation_rate()) for rate, peak in zip(rates, peaks, strict=True)]
        return rates[0] > 2 * rates[-1]

    until_blocking(widest_is_faster, "an uncontended measurement of the widest variant")


@pytest.mark.model
def test_shapes_match_the_demo_model() -> None:
    config = json.loads((resolver.fetch(names.DEMO) / "config.json").read_text())
    width, inner, heads = config["hidden_size"], config["intermediate_size"], config["num_attention_heads"]
    keys = config["num_key_value_heads"] * width // heads
    layer = ((width + 2 * keys, width), (width, width), (2 * inner, width), (width, inner))
    assert layer * config["num_hidden_layers"] + ((config["vocab_size"], width),) == DEMO_SHAPES
