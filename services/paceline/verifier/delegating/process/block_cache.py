"""A ``BlockCache`` in the engine's process, as the verifier's cache tiers see it."""

import threading
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property, partial
from itertools import count
from typing import Any, Literal, NamedTuple, Protocol

import numpy as np

from paceline.engine.kv_cache.block_cache import Block, BlockCache, BlockLayout, CachedPrefix
from paceline.types.images import ImageSpan
from paceline.verifier.delegating.process.calls import Caller, Reply, serve_calls
from paceline.verifier.delegating.process.channel import Sockets

Method = Literal["look_up", "checkpoints", "read", "begin_load", "write", "finish_load", "checkpoint_requests"]


class _Call(NamedTuple):
    method: Method
    numbers: Sequence[int] = ()
    blocks: Sequence[Block] = ()
    prefix_id: int = 0
    cache_scope: str = ""
    start: int = 0  # the position of ``tokens``, which the engine may lack
    tokens: Sequence[int] = ()
    dropped: Sequence[int] = ()  # ids of prefixes that will not be used again
    images: Sequence[ImageSpan] = ()


class Residence(NamedTuple):
    """The three counts of a ``CachedPrefix``."""

    num_resident: int
    num_resumable: int
    num_in_use: int


class RemoteBlockCache:
    """Only ``new_prefix`` and ``extend`` never block. Any thread may use it, but only one may copy."""

    def __init__(self, layout: BlockLayout, sockets: Sockets, timeout_s: float) -> None:
        self.layout = layout
        self._lookups = Caller(sockets.lookups, sockets, Reply[list[int]], timeout_s)
        self._copies = Caller(sockets.copies, sockets, Reply[list[int]], timeout_s)
        self._prefix_ids = count()
        self._dropped: deque[int] = deque()

    @cached_property
    def staging(self) -> np.ndarray[Any, Any]:
        return np.asarray(np.memmap(self.layout.staging_path, np.uint8, "r+"))

    def new_prefix(self, cache_scope: str, tokens: Sequence[int], images: Sequence[ImageSpan] = ()) -> RemotePrefix:
        prefix_id = next(self._prefix_ids)
        prefix = RemotePrefix(self, prefix_id, cache_scope, tokens, images)
        weakref.finalize(prefix, self._dropped.append, prefix_id)
        return prefix

    def checkpoint_requests(self) -> None:
        self.call(_Call("checkpoint_requests"))

    def call(self, call: _Call) -> Sequence[int]:
        caller = self._lookups if call.method == "look_up" else self._copies
        dropped = []
        with suppress(IndexError):
            while True:
                dropped.append(self._dropped.popleft())
        return caller.call(call._replace(dropped=dropped))


class RemotePrefix:
    """Like ``CachedPrefix``, but it waits for its copies. New tokens travel with the next call."""

    def __init__(
        self,
        cache: RemoteBlockCache,
        prefix_id: int,
        cache_scope: str,
        tokens: Sequence[int],
        images: Sequence[ImageSpan],
    ) -> None:
        self._images = images
        self._cache = cache
        self._prefix_id = prefix_id
        self._cache_scope = cache_scope
        self._tokens = list(tokens)
        self._num_sent = 0
        self._num_written = 0  # blocks of the current load

    def extend(self, tokens: Sequence[int]) -> None:
        self._tokens += tokens

    def look_up(self, limit: int) -> Residence:
        """It does not wait for a step."""
        return Residence(*self._call("look_up", [limit]))

    def checkpoints(self, limits: Sequence[int]) -> Sequence[int]:
        """Return ``count_resumable`` for each limit, once the engine has applied the updates that were sent."""
        return self._call("checkpoints", limits)

    def read(self, blocks: Sequence[Block]) -> int:
        return self._call("read", blocks=blocks)[0]

    def begin_load(self, blocks: Sequence[Block]) -> bool:
        self._num_written = 0
        return bool(self._call("begin_load", blocks=blocks)[0])

    def write(self, num_blocks: int) -> None:
        self._call("write", [num_blocks])
        self._num_written += num_blocks

    def finish_load(self) -> None:
        self._call("finish_load", [self._num_written])

    def _call(self, method: Method, numbers: Sequence[int] = (), blocks: Sequence[Block] = ()) -> Sequence[int]:
        start = self._num_sent
        tokens = self._tokens[start:]
        call = _Call(method, numbers, blocks, self._prefix_id, self._cache_scope, start, tokens, images=self._images)
        values = self._cache.call(call)
        self._num_sent = start + len(tokens)
        return values


class BetweenSteps(Protocol):
    def __call__[T](self, work: Callable[[], T]) -> T:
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
            serve_calls(name, end, sockets, _Call, self._answer)

    def _answer(self, call: _Call) -> Sequence[int]:
        """If it raises, the verifier computes the blocks instead."""
        with self._lock:
            for prefix_id in call.dropped:
                self._prefixes.pop(prefix_id, None)
        if call.method == "checkpoint_requests":
            self._between_steps(self._cache.checkpoint_requests)
            return ()
        return self._run(call, self._prefix(call))

    def _run(self, call: _Call, prefix: CachedPrefix) -> Sequence[int]:
        match call.method:
            case "look_up":
                num_resident = prefix.count_resident(*call.numbers)
                has_checkpoints = self._cache.layout.has_checkpoints
                num_resumable = prefix.count_resumable(num_resident) if has_checkpoints else num_resident
                return num_resident, num_resumable, prefix.count_in_use(num_resident)
            case "checkpoints":
                return self._between_steps(lambda: list(map(prefix.count_resumable, call.numbers)))
            case "read":
                num_read = self._between_steps(partial(prefix.read, call.blocks))
                self._cache.wait_for_copy()
                return [num_read]
            case "begin_load":
                return [int(self._between_steps(partial(prefix.begin_load, call.blocks)))]
            case "write":
                self._between_steps(partial(prefix.write, *call.numbers))
                self._cache.wait_for_copy()
            case "finish_load":
                self._between_steps(partial(prefix.finish_load, *call.numbers))
        return ()

    def _prefix(self, call: _Call) -> CachedPrefix:
        with self._lock:
            if call.prefix_id in self._prefixes:
                prefix, length = self._prefixes[call.prefix_id]
                if new_tokens := call.tokens[length - call.start :]:
                    prefix.extend(new_tokens)
            else:
                prefix, length = self._cache.new_prefix(call.cache_scope, call.tokens, call.images), 0
            self._prefixes[call.prefix_id] = prefix, max(length, call.start + len(call.tokens))
            return prefix
