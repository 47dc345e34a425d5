"""The options of the fused layer, for targets and for drafts."""

from dataclasses import replace

import pytest
import torch
import transformers
from paceline.engine.interface import DraftSequence
from paceline.engine.prepare import TorchOptions
from paceline.engine.torch_engine import TorchEngine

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
        model, generator = tiny_model(FAMILIES[family], torch.float32), torch.Generator().manual_seed(0)
        for weight in model.parameters():
            if weight.dim() == 1:  # norms start as ones, which would hide a mix-up
                weight.uniform_(0.5, 1.5, generator=generator)
        expected = model(torch.tensor([TOKENS])).logits[0]
    engine = TorchEngine(model, model_id="tiny", fingerprint="tiny", options=TorchOptions(kv_tokens=8192))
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


@pytest.mark.parametrize("threads", [1, 7])
def test_the_tall_attention_tiles_of_a_prefill_give_the_bits_of_decode_steps(threads):
    kernels_or_skip(torch.bfloat16)
    engine, tokens = tiny_engine(FAMILIES["qwen3"], torch.bfloat16), random_tokens(6, 200)
    engine._layout = replace(engine.prepared.layout, threads=threads)
    assert all(engine.reserve(name, 200) for name in "ab")
    rows = [engine.forward(plan(greedy_slice("a", index, (token,)))) for index, token in enumerate(tokens)]
    assert torch.equal(engine.forward(plan(greedy_slice("b", 0, tokens))), torch.cat(rows))
