"""The keys under which the cache tiers store the native engine's blocks."""

from collections.abc import Iterable

from paceline.engine.kv_cache.blocks import KV, Block
from paceline.prefix_cache.blocks import make_key
from paceline.prefix_cache.tiers import ChainedKey


def block_keys(blocks: Iterable[Block], layout: bytes, segments: Iterable[str]) -> list[ChainedKey]:
    """Return the keys of each block's KV data, its parent and its context features."""
    feature_segments = [segment for segment in segments if segment != KV]
    return [
        ChainedKey(
            make_key(block.prefix_hash, layout),
            None if block.parent_hash is None else make_key(block.parent_hash, layout),
            tuple(make_key(block.prefix_hash, layout, segment) for segment in feature_segments),
        )
        for block in blocks
    ]
