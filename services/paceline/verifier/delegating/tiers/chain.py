"""The keys of a text's blocks. They use Paceline's hash: the engine's own may be seeded differently in each process."""

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from paceline.engine.kv_cache.block_cache import Block, BlockLayout
from paceline.engine.kv_cache.prefix import hash_page, hash_pages, make_salt
from paceline.engine.round_engine import NewRequest
from paceline.prefix_cache.blocks import PIECE_BYTES, make_key
from paceline.prefix_cache.tiers import ChainedKey
from paceline.types.images import with_image_digests
from paceline.types.messages import SessionOpen
from paceline.verifier.delegating.process.block_cache import RemoteBlockCache


class KeyedBlock(NamedTuple):
    """A block is stored as one record for each piece."""

    block: Block
    keys: tuple[ChainedKey, ...]
    num_bytes: int


def keys_of(blocks: Iterable[KeyedBlock]) -> list[ChainedKey]:
    return [key for block in blocks for key in block.keys]


def count_pieces(layout: BlockLayout, group: int) -> int:
    """A plain model's blocks are stored whole, as release 0.5.0 did. They are small anyway."""
    is_plain = len(layout.groups) == 1 and not (layout.lookahead or layout.has_checkpoints)
    return 1 if is_plain else -(-layout.groups[group].block_bytes // PIECE_BYTES)


class SessionBlocks:
    """Follows a session's committed tokens. Positions are in tokens, and are multiples of the layout's alignment."""

    def __init__(self, cache: RemoteBlockCache, numerics_class: str, source: SessionOpen | NewRequest) -> None:
        self.tenant = source.tenant
        self.tokens = source.tokens  # the session may append to them
        self.prompt_len = source.prompt_len
        self.end = 0  # of the blocks that have keys
        self.prefix = cache.new_prefix(source.cache_scope, (), source.images)
        self._images = source.images
        self._layout = cache.layout
        self._unit = math.gcd(*(group.block_tokens for group in cache.layout.groups))
        self._hashes = [make_salt(numerics_class, source.cache_scope, page=self._unit)]  # at each multiple of the unit
        self._full: list[KeyedBlock] = []
        self._num_sent = 0

    @property
    def cacheable_end(self) -> int:
        """The last token has no KV entries yet."""
        return self.align(len(self.tokens) - max(1, self._layout.lookahead))

    def align(self, position: int) -> int:
        return max(0, position - position % self._layout.alignment)

    def update(self) -> None:
        """Hash the blocks that have filled since the last call."""
        start, self.end = self.end, self.cacheable_end
        self._hashes += hash_pages(self._hashes[-1], self._cache_tokens(start, self.end), page=self._unit)
        parent = self._full[-1].keys[-1].key if self._full else None
        self._full += self._keyed(self._layout.full_blocks(start, self.end), parent)
        self.prefix.extend(self.tokens[self._num_sent :])
        self._num_sent = len(self.tokens)

    def hash_at(self, position: int) -> bytes:
        return self._hashes[position // self._unit]

    def full_blocks(self, start: int, end: int) -> list[KeyedBlock]:
        return self._full[len(self._full) * start // self.end : len(self._full) * end // self.end]

    def checkpoint(self, position: int) -> list[KeyedBlock]:
        """Each window block is a child of the last full block before it, since windows overlap."""
        return [
            keyed for block in self._layout.checkpoint(position) for keyed in self._keyed([block], self._parent(block))
        ]

    def key(self, block: Block, piece: int = 0) -> bytes:
        block_hash = self.hash_at(block.end)
        if lookahead := self._layout.lookahead:
            block_hash = hash_page(block_hash, self._cache_tokens(block.end, block.end + lookahead))
        return make_key(block_hash, self._layout.digest, f"{block.group} {piece}" if block.group or piece else "")

    def _cache_tokens(self, start: int, end: int) -> Sequence[int]:
        within = [image._replace(start=image.start - start) for image in self._images if start <= image.start < end]
        return with_image_digests(self.tokens[start:end], within)

    def _parent(self, block: Block) -> bytes | None:
        count = len(self._full) * self.align(block.end) // self.end
        return self._full[count - 1].keys[-1].key if count else None

    def _keyed(self, blocks: Sequence[Block], parent: bytes | None) -> list[KeyedBlock]:
        keyed = []
        for block in blocks:
            keys = []
            for piece in range(count_pieces(self._layout, block.group)):
                keys.append(ChainedKey(self.key(block, piece), parent))
                parent = keys[-1].key
            keyed.append(KeyedBlock(block, tuple(keys), self._layout.groups[block.group].block_bytes))
        return keyed
