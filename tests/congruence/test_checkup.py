"""What `paceline doctor` measures the kernels beside."""

from __future__ import annotations

import json

import pytest
import torch
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.limits import PeakRates
from paceline.engine.checkup import DEMO, ROWS, measured
from paceline.engine.loader import models

from tests.congruence.engine_tiny import kernels_of
from tests.waiting import until_blocking

NAMES = [variant.name for variant in native.variants()]


@pytest.mark.parametrize("name", NAMES)
def test_every_variant_is_set_beside_the_machines_limits(name: str) -> None:
    rates = measured(kernels_of(name, torch.bfloat16), ((96, 64), (32, 128)), turns=2)
    assert [each.rows for each in rates.products] == list(ROWS)
    assert all(each.seconds > 0 for each in rates.products)
    memory_s = (96 * 64 + 32 * 128) * 2 / rates.read_bytes_s
    for each in rates.products:
        arithmetic_s = (96 * 64 + 32 * 128) * 2 * each.rows / rates.operations_s
        assert each.bound == ("memory" if memory_s > arithmetic_s else "arithmetic")
        assert each.over == pytest.approx(each.seconds / max(memory_s, arithmetic_s))


@pytest.mark.skipif(len(NAMES) < 2, reason="no kernels for this processor")
def test_wider_registers_do_more() -> None:
    room, limits = torch.ones(1 << 20, dtype=torch.uint8), []
    for variant in native.variants():
        kernels_of(variant.name, torch.bfloat16)
        library = native.load(variant)
        assert not isinstance(library, native.Without)
        limits.append(PeakRates(library, 1))
        assert limits[-1].read_rate(room) > 0
    rates = [0.0] * len(limits)

    def wider() -> bool:
        rates[:] = [max(rate, each.operation_rate()) for rate, each in zip(rates, limits, strict=True)]
        return rates[0] > 2 * rates[-1]

    until_blocking(wider, "the best variant to have had a CPU to itself")


@pytest.mark.model
def test_the_products_are_the_demo_models() -> None:
    config = json.loads((models.fetch(models.DEMO) / "config.json").read_text())
    width, inner, heads = config["hidden_size"], config["intermediate_size"], config["num_attention_heads"]
    keys = config["num_key_value_heads"] * width // heads
    layer = ((width + 2 * keys, width), (width, width), (2 * inner, width), (width, inner))
    assert layer * config["num_hidden_layers"] + ((config["vocab_size"], width),) == DEMO
