"""What the checks of a first load let through, and what they report."""

from dataclasses import replace

import pytest
import torch
from paceline.common.types.errors import InvalidRequest
from paceline.engine import probe
from paceline.engine.backends import unfused
from paceline.engine.checks.reference import TOLERANCE_ENV, Reference
from paceline.engine.layers import attention

from tests.models.test_engine_fusion import FAMILIES, engine_of, model_with_random_norms


@pytest.fixture
def expected():
    return Reference(torch.arange(64), torch.arange(2), torch.randn(64, 100))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_only_a_mixture_of_experts_may_differ_at_some_positions(dtype, expected):
    logits = expected.logits.to(dtype, copy=True)
    logits[:8].normal_()
    expected.check(logits, has_experts=True)
    with pytest.raises(InvalidRequest, match="relative error"):
        expected.check(logits)
    logits[:40].normal_()
    with pytest.raises(InvalidRequest, match="relative error"):
        expected.check(logits, has_experts=True)


def test_an_operator_can_raise_the_limit(expected, monkeypatch):
    with pytest.raises(InvalidRequest, match=TOLERANCE_ENV):
        expected.check(expected.logits + 0.3)
    monkeypatch.setenv(TOLERANCE_ENV, "0.4")
    expected.check(expected.logits + 0.3)
    for error in (0.5, torch.nan):
        with pytest.raises(InvalidRequest, match="relative error of"):
            expected.check(expected.logits + error)


@pytest.mark.parametrize("text", ["0,4", "-1", "nan", "inf"])
def test_an_invalid_limit_is_refused(text, expected, monkeypatch):
    monkeypatch.setenv(TOLERANCE_ENV, text)
    with pytest.raises(InvalidRequest, match=f"^{TOLERANCE_ENV}"):
        expected.check(expected.logits)


@torch.inference_mode()
def test_layers_that_the_kernels_get_wrong_are_reported_also_from_the_cache():
    sound = engine_of(model_with_random_norms(FAMILIES["qwen3"])).prepared
    assert unfused.warning(sound.trace, sound.num_fused_layers) is None

    def make_wrongly(weight, *arguments, **options):
        return sound.linears.make(torch.randn(weight.shape), *arguments, **options)

    model = model_with_random_norms(FAMILIES["qwen3"])
    model.set_attn_implementation(attention.NAME)
    trace = probe.trace_model(model, torch.device("cpu"))
    faulty = replace(sound.linears, make_layer=make_wrongly)
    num_fused = sound.choice.backend.fuse_layers(model, trace, faulty, sound.layout)
    cached = probe.ModelTrace.from_json(trace.to_json())
    assert unfused.warning(cached, num_fused).startswith("2 of 2 layers run unfused")
