"""Moves blocks between records and the engine, through the staging file. The engine's steps go on meanwhile."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import aclosing, suppress
from functools import partial

import numpy as np

from paceline.engine.kv_cache.block_cache import STAGING_BYTES
from paceline.prefix_cache.blocks import PIECE_BYTES, seal
from paceline.prefix_cache.tiers import PrefixMatch, TieredCache
from paceline.runtime.threads.compute import ComputeThread
from paceline.types.errors import Unavailable
from paceline.verifier.delegating.process.block_cache import RemoteBlockCache, RemotePrefix
from paceline.verifier.delegating.tiers.chain import KeyedBlock, SessionBlocks, keys_of
from paceline.verifier.executor import STEP_TIMEOUT_S

LOAD_BYTES = STAGING_BYTES // 2  # in one batch
MAX_READING_LOADS = 4  # each holds two batches in memory, and the pages that it will fill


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


class Copies:
    """Only ``thread`` touches the staging file, so a cancelled copy ends before the next one starts."""

    def __init__(self, cache: RemoteBlockCache, thread: ComputeThread, tiers: TieredCache) -> None:
        self._cache = cache
        self._thread = thread
        self._tiers = tiers
        self._loading = asyncio.Semaphore(MAX_READING_LOADS)

    def run[T](self, call: Callable[[], T]) -> asyncio.Future[T]:
        """Queue a blocking call to the engine."""
        return self._thread.start(call, limit_s=STEP_TIMEOUT_S)

    async def read(self, chain: SessionBlocks, blocks: Sequence[KeyedBlock]) -> list[memoryview]:
        """Return the records of the leading blocks that the engine has. Together they must fit the staging file."""
        return await self.run(partial(self._read, chain.prefix, blocks))

    async def load(self, chain: SessionBlocks, blocks: Sequence[KeyedBlock], found: PrefixMatch) -> None:
        """Copy those of the blocks into the engine whose records ``found`` yields. It must begin with the first."""
        blocks = _complete(blocks, len(found.links))
        if not blocks:
            return
        async with self._loading:
            try:
                if await self.run(partial(chain.prefix.begin_load, [keyed.block for keyed in blocks])):
                    await self._write_all(chain, blocks, found)
            finally:  # even if cancelled; the thread runs it after any write
                with suppress(Unavailable):
                    await self.run(chain.prefix.finish_load)

    async def _write_all(self, chain: SessionBlocks, blocks: Sequence[KeyedBlock], found: PrefixMatch) -> None:
        """Each write overlaps with reading the next batch."""
        payloads: list[memoryview] = []
        write: asyncio.Future[None] | None = None
        async with aclosing(self._tiers.read(found, chain.tenant)) as reading:
            for batch in batches(blocks, LOAD_BYTES):
                while len(payloads) < len(keys_of(batch)) and (more := await anext(reading, None)):
                    payloads += [payload for (payload,) in more if payload is not None]
                if write is not None:
                    await write
                arrived = _complete(batch, len(payloads))
                count = len(keys_of(arrived))
                if arrived:
                    write = self.run(partial(self._write, chain.prefix, arrived, payloads[:count]))
                    del payloads[:count]
                if len(arrived) < len(batch):
                    break
            async for _ in reading:  # lets the tiers keep the last records, and drop a damaged one
                pass
        if write is not None:
            await write

    def _write(self, prefix: RemotePrefix, blocks: Sequence[KeyedBlock], payloads: Sequence[memoryview]) -> None:
        """NumPy copies without the GIL, which the event loop needs. It raises if the sizes differ."""
        num_bytes = sum(block.num_bytes for block in blocks)
        np.concatenate([np.frombuffer(data, np.uint8) for data in payloads], out=self._cache.staging[:num_bytes])
        prefix.write(len(blocks))

    def _read(self, prefix: RemotePrefix, blocks: Sequence[KeyedBlock]) -> list[memoryview]:
        records = []
        rest = self._cache.staging
        for block in blocks[: prefix.read([keyed.block for keyed in blocks])]:
            data, rest = rest[: block.num_bytes], rest[block.num_bytes :]
            pieces = np.split(data, range(PIECE_BYTES, len(block.keys) * PIECE_BYTES, PIECE_BYTES))
            for key, piece in zip(block.keys, pieces, strict=True):
                header, _ = seal(key.key, [piece.data])
                records.append(np.concatenate([np.frombuffer(header, np.uint8), piece]).data.toreadonly())
        return records


def _complete(blocks: Sequence[KeyedBlock], num_records: int) -> Sequence[KeyedBlock]:
    """Return the leading blocks that so many records fill."""
    for index, block in enumerate(blocks):
        num_records -= len(block.keys)
        if num_records < 0:
            return blocks[:index]
    return blocks
