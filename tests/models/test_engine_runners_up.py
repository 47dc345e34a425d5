"""The alternatives to a draft token, from which branches grow."""

from dataclasses import replace

import pytest
from paceline.common.types.params import SamplingParams
from paceline.engine.interface import RUNNERS_UP, DraftSequence, Slice

from tests.models.engine_tiny import GREEDY, VOCAB, configs, plan, random_tokens, tiny_engine

pytestmark = pytest.mark.multithreaded

SAMPLED = SamplingParams(temperature=0.3, seed=5)  # low, since the general step looks only at the highest logits


@pytest.mark.parametrize("sampling", [GREEDY, SAMPLED], ids=["greedy", "sampled"])
def test_the_fused_draft_step_finds_the_same_runners_up_as_the_general_one(sampling):
    engine = tiny_engine(configs()["llama"])
    assert engine.reserve("a", 16)
    for seed in range(5):
        text, options = random_tokens(seed, 9), replace(sampling, seed=seed)
        sequence = DraftSequence("a", options, 9, 0, 0, list(text), num_runners_up=RUNNERS_UP)
        engine.draft_stepper(16).step([sequence])
        ((likeliest,),) = engine.step(plan(Slice("a", 0, text, 1, options, 9, alternatives=VOCAB))).distributions
        assert likeliest.ids[0] == sequence.sampled
        odds = [probability / likeliest.probabilities[0] for probability in likeliest.probabilities[1:]]
        assert sequence.runners_up == tuple(
            (token, pytest.approx(value, rel=1e-3))
            for token, value in zip(likeliest.ids[1:], odds[:RUNNERS_UP], strict=False)
        )
