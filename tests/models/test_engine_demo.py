"""Batch invariance and a sanity check on the demo model's real weights."""

import pytest
import torch
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.torch_engine import TorchEngine
from paceline.text.codec import TextCodec

from tests.models.engine_tiny import greedy_slice, plan, random_tokens

pytestmark = pytest.mark.model


@pytest.fixture(scope="module")
def demo() -> tuple[TorchEngine, TextCodec]:
    loaded = load_engine(EngineSpec("demo", kv_tokens=1024))
    assert isinstance(loaded.engine, TorchEngine)
    return loaded.engine, TextCodec(loaded.tokenizer_files)


def test_logits_are_independent_of_drafts_chunking_and_batching(demo: tuple[TorchEngine, TextCodec]) -> None:
    engine, codec = demo
    tokens = tuple(codec.encode(codec.render_chat([{"role": "user", "content": "Count from one to forty."}])))
    tokens += random_tokens(1, 150 - len(tokens), engine.info.vocab_size)
    for name in ("whole", "pieces", "neighbour"):
        assert engine.reserve(name, 200)
    expected = engine.forward(plan(greedy_slice("whole", 0, tokens)))
    engine.forward(plan(greedy_slice("pieces", 0, tokens[:120], 0)))
    for position in range(120, 135):
        drafts = tokens[position : position + 1] + random_tokens(position, position % 9)
        logits = engine.forward(
            plan(
                greedy_slice("neighbour", 0, random_tokens(position, 1 + position % 40)),
                greedy_slice("pieces", position, drafts),
            )
        )
        assert torch.equal(logits[1 + position % 40], expected[position]), position
    for name in ("whole", "pieces", "neighbour"):
        engine.free(name)
    engine.check_integrity()


def test_greedy_decoding_answers_a_simple_question(demo: tuple[TorchEngine, TextCodec]) -> None:
    engine, codec = demo
    prompt = codec.encode(codec.render_chat([{"role": "user", "content": "What is the capital of France?"}]))
    assert engine.reserve("answer", len(prompt) + 24)
    tokens, start = list(prompt), 0
    while len(tokens) < len(prompt) + 24 and tokens[-1] not in engine.info.eos_token_ids:
        result = engine.step(plan(greedy_slice("answer", start, tokens[start:], 1)))
        start = len(tokens)
        tokens += result.samples[0]
    engine.free("answer")
    assert "Paris" in codec.decode(tokens[len(prompt) :])
