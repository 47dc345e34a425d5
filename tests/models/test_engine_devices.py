"""An engine never mixes devices. A simulated second device checks this on machines without a GPU."""

from dataclasses import replace
from typing import Any

import pytest
from paceline.common.types.messages import Draft, SparseDistribution
from paceline.common.types.params import SamplingParams, VerificationMode
from paceline.engine.torch_engine import TorchEngine

from tests.models.engine_tiny import configs, greedy_slice, plan, random_tokens, tiny_engine
from tests.models.test_engine_features import JOINT_INPUT_NORM, ONE_LAYER
from tests.support.fake_device import FAKE_DEVICE, FakeDeviceMode

SAMPLED = SamplingParams(temperature=0.9, top_p=0.9, seed=5, logprobs=3)
REJECTING = replace(SAMPLED, verification_mode=VerificationMode.REJECTION)
DRAFT = Draft(7, SparseDistribution((7, 8), (0.5, 0.5)))


def run_steps(engine: TorchEngine) -> list[Any]:
    """Prefill two sessions, one with prompt logprobs, verify drafts for both, and read context features."""
    prompts = {name: random_tokens(ord(name), 20) for name in "ab"}
    assert all(engine.reserve(name, 64) for name in prompts)
    first = [replace(greedy_slice(name, 0, tokens, 1), sampling=SAMPLED) for name, tokens in prompts.items()]
    first[0] = replace(first[0], scored=prompts["a"][1:], prompt_logprobs=2)
    second = [replace(greedy_slice("a", 20, (5, 6, 7)), sampling=SAMPLED)]
    second += [replace(greedy_slice("b", 20, (5, 7)), sampling=REJECTING, drafts=(DRAFT,))]
    results = [engine.step(plan(*slices)).by_slice() for slices in (first, second)]
    located = [engine.locate_features("a", projector, 3, 22) for projector in engine.info.features]
    return [*results, engine.read_features(located)]


@pytest.mark.parametrize("deterministic", [True, False])
@pytest.mark.parametrize("name", ["llama", "gemma2", "gpt2"])
def test_steps_are_the_same_on_any_device(name: str, deterministic: bool) -> None:
    options: dict[str, Any] = {"kv_tokens": 1024, "native": False, "deterministic": deterministic, "row_tile": 64}
    options["projectors"] = (ONE_LAYER, JOINT_INPUT_NORM) if name == "llama" else ()
    expected = run_steps(tiny_engine(configs()[name], **options))
    with FakeDeviceMode():
        assert run_steps(tiny_engine(configs()[name], device=str(FAKE_DEVICE), **options)) == expected
