"""KV blocks loaded from another engine give bitwise the same logits and context features as recomputing them."""

import pytest
import torch
from paceline.engine.kv_cache.blocks import Blocks
from paceline.engine.kv_cache.pages import KvRequest
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.layers.projection import Projector
from paceline.engine.torch_engine import TorchEngine

from tests.congruence.engine_tiny import configs, greedy_slice, plan, random_tokens, tiny_engine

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
    stored = {}
    for block, pages, _ in source_blocks.take_new_blocks("s"):
        for segment, size in source_blocks.segments.items():
            data = bytearray(size)
            source_blocks.read(pages, segment, memoryview(data))
            stored[block.prefix_hash, segment] = bytes(data)

    assert admit(destination, "before", TOKENS[: NUM_RESIDENT_TOKENS + 1]) == 0  # this prefix ends inside a block
    destination.forward(plan(greedy_slice("before", 0, TOKENS[: NUM_RESIDENT_TOKENS + 1])))
    destination.publish("before", TOKENS, NUM_RESIDENT_TOKENS)
    page_hashes = destination_blocks.page_hashes("", TOKENS)
    num_resident = destination_blocks.count_resident(page_hashes)
    pending = destination_blocks.begin_load(page_hashes, num_resident)
    assert pending is not None
    blocks = destination_blocks.split(page_hashes)
    for index in range(num_resident, len(blocks)):
        for segment in destination_blocks.segments:
            destination_blocks.write(pending, index, segment, memoryview(stored[blocks[index].prefix_hash, segment]))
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
