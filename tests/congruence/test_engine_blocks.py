"""Blocks that one engine computed and another reads give bitwise the logits and features of one that computed all."""

from __future__ import annotations

import pytest
import torch
from paceline.engine.kv_cache.blocks import Blocks
from paceline.engine.kv_cache.pages import KvRequest
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.layers.projection import Projector
from paceline.engine.torch_engine import TorchEngine

from tests.congruence.engine_tiny import configs, piece, plan, tiny_engine, tokens_of

LENGTH, HERE, PAGES = 150, 5 * PAGE, 2
TOKENS = tokens_of(1, LENGTH)
WHOLE = (LENGTH - 1) // (PAGES * PAGE) * PAGES * PAGE


def admitted(engine: TorchEngine, name: str, tokens: tuple[int, ...]) -> int:
    reused = engine.admit(KvRequest(name, tokens, LENGTH))
    assert reused is not None
    return reused


@pytest.mark.parametrize("name", ["llama", "deepseek"])
def test_a_session_on_blocks_of_another_engine(name: str) -> None:
    weight = torch.randn(12, 48, generator=torch.Generator().manual_seed(2))
    projector = Projector("of tests", (1,), weight, torch.ones(12), 1e-6)
    one, other = (tiny_engine(configs()[name], torch.bfloat16, projectors=[projector]) for _ in range(2))
    of_one, of_other = (
        Blocks(each._table, each._store, each.info.numerics_class, pages=PAGES) for each in (one, other)
    )

    assert admitted(one, "s", TOKENS) == 0
    expected = one.forward(plan(piece("s", 0, TOKENS)))
    one.publish("s", TOKENS, LENGTH)
    kept = {}
    for block, pages, _ in of_one.take_new_blocks("s"):
        for segment, size in of_one.segments.items():
            data = bytearray(size)
            of_one.read(pages, segment, memoryview(data))
            kept[block.prefix_hash, segment] = bytes(data)

    assert admitted(other, "before", TOKENS[: HERE + 1]) == 0  # it ends within a block
    other.forward(plan(piece("before", 0, TOKENS[: HERE + 1])))
    other.publish("before", TOKENS, HERE)
    chains = of_other.page_hashes("", TOKENS)
    here = of_other.count_resident(chains)
    pending = of_other.begin_load(chains, here)
    assert pending is not None
    blocks = of_other.split(chains)
    for number in range(here, len(blocks)):
        for segment in of_other.segments:
            of_other.write(pending, number, segment, memoryview(kept[blocks[number].prefix_hash, segment]))
    of_other.finish_load(pending, len(blocks))

    assert admitted(other, "s", TOKENS) == WHOLE
    assert torch.equal(other.forward(plan(piece("s", WHOLE, TOKENS[WHOLE:]))), expected[WHOLE:])
    features = [
        each.read_features([each.locate_features("s", projector.fingerprint, 0, LENGTH)]) for each in (one, other)
    ]
    assert features[0] == features[1]
    other.check_integrity()
