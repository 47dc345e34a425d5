"""The keys of a session's blocks. They use Paceline's hash: vLLM's own may be seeded differently in each process."""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from paceline.cache.prefixes.blocks import make_key
from paceline.cache.prefixes.record import Link
from paceline.common.types.packed_tokens import leading
from paceline.common.types.prefix_memo import PrefixMemo
from paceline.engine.kv_cache.block_layout import Block, BlockLayout
from paceline.engine.kv_cache.prefix import hash_page, hash_pages, hash_prompt, make_salt
from paceline.verifier.ledger import SessionLedger


class KeyedBlock(NamedTuple):
    block: Block
    links: tuple[Link, ...]  # by part
    last_key: bytes  # of its last required part, which depends on the others
    num_bytes: int


_KEYED_BLOCKS: PrefixMemo[KeyedBlock] = PrefixMemo()


def links_of(blocks: Iterable[KeyedBlock]) -> list[Link]:
    return [link for block in blocks for link in block.links]


def batches(blocks: Sequence[KeyedBlock], max_bytes: int) -> Iterator[Sequence[KeyedBlock]]:
    """A block that exceeds the limit is a batch of its own."""
    start = num_bytes = 0
    for index, block in enumerate(blocks):
        if index > start and num_bytes + block.num_bytes > max_bytes:
            yield blocks[start:index]
            start, num_bytes = index, 0
        num_bytes += block.num_bytes
    if blocks:
        yield blocks[start:]


class Chain:
    """Follows a session's committed tokens. Positions are in tokens, and are multiples of the layout's alignment."""

    def __init__(self, layout: BlockLayout, ledger: SessionLedger) -> None:
        self.layout = layout
        self.ledger = ledger
        self.tenant = ledger.opening.tenant
        self.end = 0  # of the blocks that have keys
        self._hashes = [make_salt(layout.numerics_class, ledger.opening.cache_scope, page=layout.hash_tokens)]
        self._full: list[KeyedBlock] = []
        self._blocks_per_alignment = len(layout.full_blocks(0, layout.alignment))

    @property
    def cacheable_end(self) -> int:
        """The last token has no KV entries yet."""
        return self.align(len(self.ledger.tokens) - max(1, self.layout.lookahead))

    def align(self, position: int) -> int:
        return max(0, position - position % self.layout.alignment)

    def update(self) -> None:
        """Hash the blocks that have filled since the last call."""
        layout, tokens = self.layout, self.ledger.cache_tokens
        start, self.end = self.end, self.cacheable_end
        if start or not self.end:
            self._hashes += hash_pages(self._hashes[-1], tokens[start : self.end], page=layout.hash_tokens)
            self._full += list(self._key_rest(self._full))
            return
        [salt] = self._hashes
        text = self.ledger.frozen_cache_tokens
        self._hashes += hash_prompt(salt, text, layout.hash_tokens)[: self.end // layout.hash_tokens]
        self._full = _KEYED_BLOCKS.derive(
            repr((salt, layout)).encode(),
            leading(text, self.end + layout.lookahead),
            self._key_rest,
            block_tokens=layout.alignment,
            values_per_block=self._blocks_per_alignment,
            lookahead=layout.lookahead,
        )

    def hash_at(self, position: int) -> bytes:
        return self._hashes[position // self.layout.hash_tokens]

    def hashes(self, start: int, end: int) -> list[bytes]:
        """Return the hash at the end of each run of ``layout.hash_tokens`` between two positions."""
        return self._hashes[1 + start // self.layout.hash_tokens : 1 + end // self.layout.hash_tokens]

    def full_blocks(self, start: int, end: int) -> list[KeyedBlock]:
        return self._full[self._count_full(start) : self._count_full(end)]

    def checkpoint(self, position: int) -> list[KeyedBlock]:
        return list(map(self.checkpoint_block, self.layout.checkpoint(position)))

    def checkpoint_block(self, block: Block) -> KeyedBlock:
        """It is a child of the last full block before it, since windows overlap."""
        count = self._count_full(self.align(block.end))
        return self._keyed(block, self._full[count - 1].last_key if count else None)

    def _count_full(self, position: int) -> int:
        return self._blocks_per_alignment * position // self.layout.alignment

    def _key_rest(self, known: Sequence[KeyedBlock]) -> Iterator[KeyedBlock]:
        start, parent = (known[-1].block.end, known[-1].last_key) if known else (0, None)
        for block in self.layout.full_blocks(start, self.end):
            keyed = self._keyed(block, parent)
            parent = keyed.last_key
            yield keyed

    def _keyed(self, block: Block, parent: bytes | None) -> KeyedBlock:
        layout = self.layout
        block_hash = self.hash_at(block.end)
        if layout.lookahead:
            block_hash = hash_page(block_hash, self.ledger.cache_tokens[block.end : block.end + layout.lookahead])
        links = []
        for name, num_bytes, is_optional in layout.parts[block.group]:
            links.append(Link(make_key(block_hash, layout.digest, name), parent, num_bytes, is_optional))
            parent = parent if is_optional else links[-1].key
        assert parent is not None, "a block has a required part"
        return KeyedBlock(block, tuple(links), parent, layout.groups[block.group].block_bytes)
