"""The options of the fused layer, for targets and for drafts."""

import pytest
import torch
import transformers
from paceline.engine.interface import DraftSequence

from tests.congruence.engine_tiny import COMMON, GREEDY, greedy_slice, plan, random_tokens, tiny_engine, tiny_model
from tests.congruence.test_engine_native import kernels_or_skip

FAMILIES = {
    "smollm3": transformers.SmolLM3Config(**COMMON, no_rope_layers=[0, 1]),
    "qwen3": transformers.Qwen3Config(**COMMON, head_dim=20),
    "phi3": transformers.Phi3Config(**COMMON),
    "phi4_mini": transformers.Phi3Config(**COMMON, partial_rotary_factor=0.5),
}
TOKENS = random_tokens(5, 80)


@pytest.mark.parametrize("family", FAMILIES)
def test_a_fully_fused_model_gives_transformers_logits(family):
    kernels_or_skip(torch.float32)
    with torch.no_grad():
        expected = tiny_model(FAMILIES[family], torch.float32)(torch.tensor([TOKENS])).logits[0]
    engine = tiny_engine(FAMILIES[family])
    assert engine.prepared.portable
    assert engine.reserve("a", 80)
    torch.testing.assert_close(engine.forward(plan(greedy_slice("a", 0, TOKENS))), expected, atol=1e-4, rtol=0)


@pytest.mark.parametrize("family", FAMILIES)
def test_its_draft_step_agrees_with_the_general_step(family):
    kernels_or_skip(torch.bfloat16)
    engine = tiny_engine(FAMILIES[family], torch.bfloat16)
    assert all(engine.reserve(name, 80) for name in "ab")
    best = engine.forward(plan(greedy_slice("a", 0, TOKENS)))[-1].float().softmax(0).max(0)
    sequence = DraftSequence("b", GREEDY, len(TOKENS), 0, 0, list(TOKENS))
    engine.draft_stepper(128).step([sequence])
    assert (sequence.sampled, sequence.confidence) == (best.indices.item(), pytest.approx(best.values.item(), rel=1e-4))
