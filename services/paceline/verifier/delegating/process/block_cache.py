"""A ``BlockCache`` in the engine's process, as the verifier's cache tiers see it. ``block_server`` answers."""

import asyncio
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from itertools import count
from typing import Literal, NamedTuple

from paceline.common.types.images import ImageSpan
from paceline.common.types.packed_tokens import pack_tokens
from paceline.engine.kv_cache.block_layout import Block, BlockLayout
from paceline.verifier.delegating.process.calls import PipelinedCaller, Reply
from paceline.verifier.delegating.process.channel import Sockets
from paceline.verifier.tiers.chain import Chain
from paceline.verifier.tiers.engine_cache import BlockRecords, Copied, LoadTarget, Residence

Method = Literal[
    "look_up", "look_up_later", "checkpoints", "read", "begin_load", "write", "finish_load", "checkpoint_requests"
]


class Call(NamedTuple):
    method: Method
    numbers: Sequence[int] = ()  # positions, or offsets in the arena
    blocks: Sequence[Block] = ()
    prefix_id: int = 0
    cache_scope: str = ""
    start: int = 0  # the position of ``tokens``, which the engine may lack
    tokens: bytes = b""  # packed
    dropped: Sequence[int] = ()  # ids of prefixes that will not be used again
    images: Sequence[ImageSpan] = ()


class Answer(NamedTuple):
    numbers: Sequence[int] = ()
    copy_s: float = 0.0


class RemoteBlockCache:
    """Implements ``EngineCache``. Calls are answered while ``run`` runs."""

    reports_checkpoints = False

    def __init__(self, layout: BlockLayout, sockets: Sockets, timeout_s: float) -> None:
        self.layout = layout
        self._lookups = PipelinedCaller(sockets.lookups, sockets, Reply[Answer], timeout_s)
        self._copies = PipelinedCaller(sockets.copies, sockets, Reply[Answer], timeout_s)
        self._prefix_ids = count()
        self._dropped: deque[int] = deque()

    async def run(self) -> None:
        await asyncio.gather(self._lookups.run(), self._copies.run())

    def close(self) -> None:
        pass

    def new_prefix(self, chain: Chain) -> RemotePrefix:
        return RemotePrefix(self, next(self._prefix_ids), chain)

    async def checkpoint_requests(self) -> None:
        if self.layout.has_checkpoints:
            await self.call(Call("checkpoint_requests"), lambda _: None)

    def drop_with(self, prefix: RemotePrefix, prefix_id: int) -> None:
        """Make the engine forget a prefix once nothing here refers to it, not even a call under way."""
        weakref.finalize(prefix, self._dropped.append, prefix_id)

    def call[T](self, call: Call, on_answer: Callable[[Answer], T]) -> asyncio.Future[T]:
        caller = self._lookups if call.method == "look_up" else self._copies
        dropped = [self._dropped.popleft() for _ in range(len(self._dropped))]
        return caller.call(call._replace(dropped=dropped), on_answer)


class RemotePrefix:
    """Implements ``EnginePrefix``. New tokens travel with the calls, until one of them has been answered."""

    def __init__(self, cache: RemoteBlockCache, prefix_id: int, chain: Chain) -> None:
        self.chain = chain
        self._cache = cache
        self._prefix_id = prefix_id
        self._is_known = False  # to the engine
        self._num_received = 0  # tokens

    async def look_up(self, *, after_loads: bool = False) -> Residence:
        call = Call("look_up_later" if after_loads else "look_up", [self.chain.cacheable_end])
        return await self._call(call, lambda answer: Residence(*answer.numbers))

    async def checkpoints(self, limits: Sequence[int]) -> Sequence[int]:
        """The engine first applies the updates that were sent."""
        return await self._call(Call("checkpoints", limits), lambda answer: answer.numbers)

    def other_layouts(self) -> Sequence[LoadTarget]:
        return ()

    def read(self, blocks: Sequence[BlockRecords]) -> asyncio.Future[Copied]:
        def mark_filled(answer: Answer) -> Copied:
            [num_blocks] = answer.numbers
            for _, records in blocks[:num_blocks]:
                for record in filter(None, records):
                    record.is_filled = True
            return Copied(num_blocks, answer.copy_s)

        return self._call(_copy_call("read", blocks), mark_filled)

    def begin_load(self, blocks: Sequence[Block]) -> None:
        self._call(Call("begin_load", blocks=blocks), lambda _: None)

    def write(self, blocks: Sequence[BlockRecords]) -> asyncio.Future[Copied]:
        def count_written(answer: Answer) -> Copied:
            return Copied(len(blocks[: answer.numbers[0]]), answer.copy_s)  # this keeps the records until then

        return self._call(_copy_call("write", blocks), count_written)

    def finish_load(self) -> asyncio.Future[int]:
        return self._call(Call("finish_load"), lambda answer: answer.numbers[0])

    def _call[T](self, call: Call, on_answer: Callable[[Answer], T]) -> asyncio.Future[T]:
        if not self._is_known:
            self._is_known = True
            self._cache.drop_with(self, self._prefix_id)
        ledger, start = self.chain.ledger, self._num_received
        end = len(ledger.tokens)

        def acknowledge(answer: Answer) -> T:
            self._num_received = max(self._num_received, end)
            return on_answer(answer)

        is_only_opening = not start and end == len(ledger.opening.tokens)
        tokens = pack_tokens(ledger.opening.tokens if is_only_opening else ledger.tokens[start:])
        call = call._replace(prefix_id=self._prefix_id, start=start, tokens=tokens)
        call = call._replace(cache_scope=ledger.opening.cache_scope, images=ledger.opening.images)
        return self._cache.call(call, acknowledge)


def _copy_call(method: Method, blocks: Sequence[BlockRecords]) -> Call:
    offsets = [record.payload_offset for _, records in blocks for record in filter(None, records)]
    return Call(method, offsets, [block for block, _ in blocks])
