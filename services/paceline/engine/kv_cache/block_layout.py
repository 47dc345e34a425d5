"""How an engine's KV cache divides into the blocks that the cache tiers keep."""

from dataclasses import dataclass
from typing import NamedTuple

PIECE_BYTES = 4 << 20  # a larger state is split, so that no record takes long to fetch


class LayerGroup(NamedTuple):
    """Layers whose pages are allocated together. Its ``repr`` is part of the keys of vLLM's stored blocks."""

    block_tokens: int
    block_bytes: int  # of all ranks
    reach: int = 0  # how many earlier tokens a position needs: a window's length, 1 for a recurrent state, 0 for all


class Part(NamedTuple):
    """One record of a block."""

    name: str  # becomes part of its key
    num_bytes: int
    is_optional: bool = False  # these follow the others


class Block(NamedTuple):
    group: int
    end: int  # in tokens


def piece_sizes(num_bytes: int) -> list[int]:
    return [min(PIECE_BYTES, num_bytes - offset) for offset in range(0, num_bytes, PIECE_BYTES)]


@dataclass(frozen=True, slots=True)
class BlockLayout:
    """A *checkpoint* is the blocks that the groups with a reach need at some position."""

    groups: tuple[LayerGroup, ...]
    parts: tuple[tuple[Part, ...], ...]  # by group
    alignment: int  # a prefix can be resumed at multiples of this many tokens
    hash_tokens: int  # that each hash of a prefix adds
    numerics_class: str = ""  # salts the hashes
    digest: bytes = b""  # identifies the bytes of a block, and becomes part of its cache key
    lookahead: int = 0  # tokens after a block on which it depends, because a head has read them

    @property
    def has_checkpoints(self) -> bool:
        return any(group.reach for group in self.groups)

    @property
    def token_bytes(self) -> float:
        """What the tiers hold for each token, without checkpoints."""
        return sum(group.block_bytes / group.block_tokens for group in self.groups if not group.reach)

    def full_blocks(self, start: int, end: int) -> list[Block]:
        """Return the blocks of the groups without a reach between two aligned positions, in the order of their ends."""
        return [
            Block(index, block_end)
            for at in range(start, end, self.alignment)
            for index, group in enumerate(self.groups)
            if not group.reach
            for block_end in range(at + group.block_tokens, at + self.alignment + 1, group.block_tokens)
        ]

    def checkpoint(self, position: int) -> list[Block]:
        return [
            Block(index, end)
            for index, group in enumerate(self.groups)
            if group.reach
            for end in reversed(range(position, max(0, position - group.reach), -group.block_tokens))
        ]
