"""The demo model: the same promises on real weights."""

from __future__ import annotations

import pytest
import torch
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.torch_engine import TorchEngine
from paceline.text.codec import TextCodec

from tests.congruence.engine_tiny import piece, plan, tokens_of

pytestmark = pytest.mark.model


@pytest.fixture(scope="module")
def demo() -> tuple[TorchEngine, TextCodec]:
    loaded = load_engine(EngineSpec("demo", kv_tokens=1024))
    assert isinstance(loaded.engine, TorchEngine)
    return loaded.engine, TextCodec(loaded.tokenizer_files)


def test_drafts_chunks_and_neighbours_change_no_bit(demo: tuple[TorchEngine, TextCodec]) -> None:
    engine, codec = demo
    tokens = tuple(codec.encode(codec.render_chat([{"role": "user", "content": "Count from one to forty."}])))
    tokens += tokens_of(1, 150 - len(tokens), engine.info.vocab_size)
    for name in ("whole", "pieces", "neighbour"):
        assert engine.reserve(name, 200)
    whole = engine.forward(plan(piece("whole", 0, tokens)))
    engine.forward(plan(piece("pieces", 0, tokens[:120], 0)))
    for at in range(120, 135):
        drafts = tokens[at : at + 1] + tokens_of(at, at % 9)
        logits = engine.forward(plan(piece("neighbour", 0, tokens_of(at, 1 + at % 40)), piece("pieces", at, drafts)))
        assert torch.equal(logits[1 + at % 40], whole[at]), at
    for name in ("whole", "pieces", "neighbour"):
        engine.free(name)
    engine.check_integrity()


def test_it_answers(demo: tuple[TorchEngine, TextCodec]) -> None:
    engine, codec = demo
    prompt = codec.encode(codec.render_chat([{"role": "user", "content": "What is the capital of France?"}]))
    assert engine.reserve("answer", len(prompt) + 24)
    tokens, start = list(prompt), 0
    while len(tokens) < len(prompt) + 24 and tokens[-1] not in engine.info.eos_token_ids:
        result = engine.step(plan(piece("answer", start, tokens[start:], 1)))
        start = len(tokens)
        tokens += result.samples[0]
    engine.free("answer")
    assert "Paris" in codec.decode(tokens[len(prompt) :])
