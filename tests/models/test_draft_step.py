"""The fused native draft step matches the engine's general step."""

import pytest
import torch
from paceline.common.types.params import SamplingParams
from paceline.engine.interface import DraftSequence, Slice

from tests.models.engine_tiny import GREEDY, configs, plan, random_tokens, tiny_engine

pytestmark = pytest.mark.multithreaded

SAMPLINGS = (GREEDY, SamplingParams(temperature=0.8, seed=2**40 + 1), SamplingParams(temperature=1, top_p=0.7, seed=3))


@pytest.mark.parametrize(("dtype", "weights"), [(torch.float32, ""), (torch.bfloat16, "int8")])
def test_fused_step_samples_the_same_tokens(dtype, weights):
    engine = tiny_engine(configs()["llama"], dtype, weights=weights)
    stepper = engine.draft_stepper(128)
    texts = [list(random_tokens(length, length)) for length in (1, 14, 62)]  # they grow across a page and a block
    sequences = [
        DraftSequence(str(choice), sampling, len(text), choice, 0, list(text))
        for choice, (sampling, text) in enumerate(zip(SAMPLINGS, texts, strict=True))
    ]
    for name in ("0", "1", "2", "reference"):
        assert engine.reserve(name, 80)
    for _ in range(6):
        stepper.step(sequences)
        for sequence, text in zip(sequences, texts, strict=True):
            prefill = Slice(
                "reference", 0, tuple(text), 1, sequence.sampling, sequence.prompt_len, sequence.choice, confidence=True
            )
            (expected,) = engine.step(plan(prefill)).by_slice()
            assert (sequence.sampled,) == expected.samples
            assert 0 < sequence.confidence <= 1
            if sequence.sampling.greedy:
                assert sequence.confidence == pytest.approx(expected.confidence, rel=1e-4)
            sequence.start, sequence.pending = len(text), [sequence.sampled]
            text.append(sequence.sampled)
    engine.check_integrity()


def test_torch_backend_has_no_fused_step():
    assert tiny_engine(configs()["llama"], native=False).draft_stepper(8) is None


@pytest.mark.parametrize("native", [True, False], ids=["cpu", "torch"])
@pytest.mark.parametrize("length", [5, 16, 37])
def test_a_fork_has_the_logits_of_its_text_and_leaves_its_parent_alone(native, length):
    engine = tiny_engine(configs()["llama"], native=native)
    text = tuple(random_tokens(1, 40))

    def logits(name, start, tokens):
        return engine.forward(plan(Slice(name, start, tokens, 1, GREEDY, 1)))

    for name in ("parent", "reference"):
        assert engine.reserve(name, 48)
    logits("parent", 0, text)
    held = engine.num_used_kv_tokens
    assert engine.fork("parent", "fork", length, length + 3)
    assert engine.num_used_kv_tokens == held + 16, "full pages are shared"
    assert torch.equal(logits("fork", length, (7, 8, 9)), logits("reference", 0, (*text[:length], 7, 8, 9)))
    engine.check_integrity()
    if length >= 16:
        with pytest.raises(AssertionError, match="shared by a fork"):
            logits("parent", 3, (1,))
    engine.free("fork")
    assert torch.equal(logits("parent", 40, (7,)), logits("reference", 0, (*text, 7)))
    assert engine.num_used_kv_tokens == held
