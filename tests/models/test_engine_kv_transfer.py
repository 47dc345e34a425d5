"""KV blocks loaded from another engine give bitwise the same logits and context features as recomputing them."""

from itertools import batched

import pytest
import torch
from paceline.engine.kv_cache.blocks import Blocks
from paceline.engine.kv_cache.pages import KvRequest
from paceline.engine.kv_cache.prefix import hash_prompt, make_salt
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.layers.projection import Projector
from paceline.engine.torch_engine import TorchEngine

from tests.models.engine_tiny import configs, greedy_slice, plan, random_tokens, tiny_engine

LENGTH, NUM_RESIDENT_TOKENS, PAGES_PER_BLOCK = 150, 5 * PAGE, 2
TOKENS = random_tokens(1, LENGTH)
NUM_BLOCK_TOKENS = (LENGTH - 1) // (PAGES_PER_BLOCK * PAGE) * PAGES_PER_BLOCK * PAGE


def admit(engine: TorchEngine, name: str, tokens: tuple[int, ...]) -> int:
    num_cached_tokens = engine.admit(KvRequest(name, tokens, LENGTH))
    assert num_cached_tokens is not None
    return num_cached_tokens


@pytest.mark.parametrize("name", ["llama", "deepseek"])
def test_loaded_kv_blocks_match_recomputation(name: str) -> None:
    weight = torch.randn(12, 48, generator=torch.Generator().manual_seed(2))
    projector = Projector("of tests", (1,), weight, torch.ones(12), 1e-6)
    source, destination = (tiny_engine(configs()[name], torch.bfloat16, projectors=[projector]) for _ in range(2))
    source_blocks, destination_blocks = (
        Blocks(engine._table, engine._store, engine.info.numerics_class, pages=PAGES_PER_BLOCK)
        for engine in (source, destination)
    )

    assert admit(source, "s", TOKENS) == 0
    expected = source.forward(plan(greedy_slice("s", 0, TOKENS)))
    source.publish("s", TOKENS, LENGTH)
    assert source_blocks.take_new("s") == (NUM_BLOCK_TOKENS, ())
    page_hashes = hash_prompt(make_salt(source_blocks.numerics_class, "", page=PAGE), TOKENS[:NUM_BLOCK_TOKENS], PAGE)
    blocks = list(batched(page_hashes, PAGES_PER_BLOCK, strict=True))
    stored = {}
    for index, block in enumerate(blocks):
        pages, segments = source_blocks.find_resident(block)
        for segment in segments:
            stored[index, segment] = memoryview(bytearray(source_blocks.segments[segment]))
            source_blocks.read(pages, segment, stored[index, segment])

    assert admit(destination, "before", TOKENS[: NUM_RESIDENT_TOKENS + 1]) == 0  # this prefix ends inside a block
    destination.forward(plan(greedy_slice("before", 0, TOKENS[: NUM_RESIDENT_TOKENS + 1])))
    destination.publish("before", TOKENS, NUM_RESIDENT_TOKENS)
    num_resident = destination_blocks.count_resident(page_hashes)
    pending = destination_blocks.begin_load(page_hashes, num_resident)
    assert pending is not None
    for index in range(num_resident, len(blocks)):
        for segment in destination_blocks.segments:
            destination_blocks.write(pending, index, segment, stored[index, segment])
    destination_blocks.finish_load(pending, len(blocks))

    assert admit(destination, "s", TOKENS) == NUM_BLOCK_TOKENS
    assert torch.equal(
        destination.forward(plan(greedy_slice("s", NUM_BLOCK_TOKENS, TOKENS[NUM_BLOCK_TOKENS:]))),
        expected[NUM_BLOCK_TOKENS:],
    )
    features = [
        engine.read_features([engine.locate_features("s", projector.fingerprint, 0, LENGTH)])
        for engine in (source, destination)
    ]
    assert features[0] == features[1]
    destination.check_integrity()
