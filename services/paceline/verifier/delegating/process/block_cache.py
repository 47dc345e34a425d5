"""A ``BlockCache`` in the engine's process, as the verifier's cache tiers see it."""

from __future__ import annotations

import threading
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Literal, NamedTuple, Protocol, TypeVar

from paceline.engine.kv_cache.block_cache import BlockCache, CachedPrefix
from paceline.verifier.delegating.process.channel import BlockLayout, Channel, Sockets

T = TypeVar("T")
Method = Literal["count_resident", "read", "begin_load", "write", "finish_load"]


class _Call(NamedTuple):
    """A frame follows for each block that it writes."""

    method: Method
    numbers: Sequence[int]  # the arguments; for a write, the number of blocks
    prefix_id: int
    cache_scope: str
    start: int  # the position of ``tokens``, which the engine may lack
    tokens: Sequence[int]
    dropped: Sequence[int]  # ids of prefixes that will not be used again


class _Reply(NamedTuple):
    """A frame follows for each block that was read."""

    value: int = 0  # the result; for a read, the number of blocks
    error: str = ""


class RemoteBlockCache:
    """Implements ``BlockCache``. Only ``new_prefix`` and ``extend`` never block. Any thread may use it."""

    def __init__(self, layout: BlockLayout, sockets: Sockets) -> None:
        self.unsupported = layout.unsupported
        self.block_tokens = layout.block_tokens
        self.block_bytes = layout.block_bytes
        self.layout_digest = layout.layout_digest
        self._lookups = Channel(sockets.lookups), threading.Lock()
        self._copies = Channel(sockets.copies), threading.Lock()
        self._prefix_ids = count()
        self._dropped: deque[int] = deque()

    def new_prefix(self, cache_scope: str, tokens: Sequence[int]) -> RemotePrefix:
        prefix_id = next(self._prefix_ids)
        prefix = RemotePrefix(self, prefix_id, cache_scope, tokens)
        weakref.finalize(prefix, self._dropped.append, prefix_id)
        return prefix

    def call(self, call: _Call, blocks: Sequence[memoryview]) -> tuple[int, list[memoryview]]:
        """Return the method's result, and any blocks that it read."""
        channel, lock = self._lookups if call.method == "count_resident" else self._copies
        dropped = []
        with suppress(IndexError):
            while True:
                dropped.append(self._dropped.popleft())
        with lock:
            channel.send(call._replace(dropped=dropped))
            for block in blocks:
                channel.send_bytes(block)
            reply = channel.receive(_Reply)
            read = [channel.receive_bytes() for _ in range(reply.value if call.method == "read" else 0)]
        if reply.error:
            raise RuntimeError(f"the engine's {call.method} failed with {reply.error}")
        return reply.value, read


class RemotePrefix:
    """Implements ``CachedPrefix``. New tokens travel with the next call."""

    def __init__(self, cache: RemoteBlockCache, prefix_id: int, cache_scope: str, tokens: Sequence[int]) -> None:
        self._cache = cache
        self._prefix_id = prefix_id
        self._cache_scope = cache_scope
        self._tokens = list(tokens)
        self._num_sent = 0

    def extend(self, tokens: Sequence[int]) -> None:
        self._tokens += tokens

    def count_resident(self) -> int:
        return self._call("count_resident")[0]

    def read(self, indices: Sequence[int]) -> list[Sequence[memoryview]]:
        return [[block] for block in self._call("read", list(indices))[1]]

    def begin_load(self, start: int, end: int) -> bool:
        return bool(self._call("begin_load", [start, end])[0])

    def write(self, payloads: Sequence[memoryview]) -> None:
        self._call("write", [len(payloads)], payloads)

    def finish_load(self) -> None:
        self._call("finish_load")

    def _call(
        self, method: Method, numbers: Sequence[int] = (), blocks: Sequence[memoryview] = ()
    ) -> tuple[int, list[memoryview]]:
        start = self._num_sent
        tokens = self._tokens[start:]
        answer = self._cache.call(_Call(method, numbers, self._prefix_id, self._cache_scope, start, tokens, ()), blocks)
        self._num_sent = start + len(tokens)
        return answer


class BetweenSteps(Protocol):
    def __call__(self, work: Callable[[], T]) -> T:
        """Run a function in the engine's thread, and wait for its result."""


class BlockCacheServer:
    """Answers a ``RemoteBlockCache`` in two threads."""

    def __init__(self, cache: BlockCache, between_steps: BetweenSteps) -> None:
        self._cache = cache
        self._between_steps = between_steps
        self._prefixes: dict[int, tuple[CachedPrefix, int]] = {}  # by id, with their lengths
        self._lock = threading.Lock()

    def start(self, sockets: Sockets) -> None:
        for name, end in (("kv-lookups", sockets.lookups), ("kv-copies", sockets.copies)):
            threading.Thread(target=self._serve, args=(Channel(end),), name=name, daemon=True).start()

    def _serve(self, channel: Channel) -> None:
        with suppress(OSError):  # the verifier has ended
            while True:
                self._answer(channel)

    def _answer(self, channel: Channel) -> None:
        call = channel.receive(_Call)
        written = [channel.receive_bytes() for _ in range(call.numbers[0] if call.method == "write" else 0)]
        read: list[Sequence[memoryview]] = []
        try:
            prefix = self._prefix(call)
            reply = _Reply(self._run(call, prefix, written, read))
        except Exception as error:  # noqa: BLE001  # the verifier computes the blocks instead
            reply = _Reply(error=repr(error))
        channel.send(reply)
        for parts in read:
            channel.send_bytes(*parts)

    def _run(
        self, call: _Call, prefix: CachedPrefix, written: list[memoryview], read: list[Sequence[memoryview]]
    ) -> int:
        match call.method:
            case "count_resident":
                return prefix.count_resident()
            case "read":
                read += self._between_steps(partial(prefix.read, call.numbers))
                return len(read)
            case "begin_load":
                return int(self._between_steps(partial(prefix.begin_load, *call.numbers)))
            case "write":
                self._between_steps(partial(prefix.write, written))
            case "finish_load":
                self._between_steps(prefix.finish_load)
        return 0

    def _prefix(self, call: _Call) -> CachedPrefix:
        with self._lock:
            for prefix_id in call.dropped:
                self._prefixes.pop(prefix_id, None)
            if call.prefix_id in self._prefixes:
                prefix, length = self._prefixes[call.prefix_id]
                if new_tokens := call.tokens[length - call.start :]:
                    prefix.extend(new_tokens)
            else:
                prefix, length = self._cache.new_prefix(call.cache_scope, call.tokens), 0
            self._prefixes[call.prefix_id] = prefix, max(length, call.start + len(call.tokens))
            return prefix
