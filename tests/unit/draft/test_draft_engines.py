"""Which engine runs a draft model. vLLM can never run a fake one, whether it is installed or not."""

import pytest
from paceline.common.config.draft import DraftConfig
from paceline.common.types.errors import InvalidRequest
from paceline.draft.engines import load_draft_engine
from paceline.engine.fake.engine import FakeEngine


def warnings_of(**engine):
    lines = []
    assert isinstance(load_draft_engine(DraftConfig(engine={"model": "fake", **engine}), lines.append)[0], FakeEngine)
    return " ".join(lines)


def test_only_a_gpu_tries_vllm_by_default_and_a_fallback_is_reported():
    assert "falls back from vLLM" in warnings_of(device="cuda:1")
    assert warnings_of() == warnings_of(device="cuda", name="native") == ""


def test_an_explicit_choice_does_not_fall_back():
    with pytest.raises(InvalidRequest, match="vLLM"):
        warnings_of(name="vllm", device="cuda")
    with pytest.raises(InvalidRequest, match="--quantization"):
        warnings_of(name="vllm", weights="int8")


def test_unused_arguments_are_reported():
    assert "no effect" in warnings_of(vllm={"args": ["--enforce-eager"]})
    with pytest.raises(ValueError, match=r"vllm\.args needs"):
        warnings_of(name="native", vllm={"args": ["--enforce-eager"]})
