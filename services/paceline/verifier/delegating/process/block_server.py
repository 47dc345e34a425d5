"""Answers a ``RemoteBlockCache`` from threads beside the engine's loop.

Every call that has arrived runs in the same pause between two steps, and their copies are launched together. Another
thread waits for the copies and replies, in the order of the calls.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from paceline.common.types.packed_tokens import token_view
from paceline.engine.kv_cache.block_cache import BlockCache, CachedPrefix
from paceline.verifier.delegating.process.block_cache import Answer, Call
from paceline.verifier.delegating.process.calls import serve_calls, serve_pipelined_calls
from paceline.verifier.delegating.process.channel import Sockets


class EngineJobs(Protocol):
    """Runs functions in the engine's thread, in order."""

    def between_steps[T](self, work: Callable[[], T]) -> Future[T]:
        """Run it after the updates that have arrived."""

    def before_updates(self, work: Callable[[], object]) -> None:
        """Run it before any update that arrives later, even during a step. It may only release pages."""


@dataclass(slots=True)
class _Prefix:
    blocks: CachedPrefix
    num_tokens: int
    # Of its load:
    num_written: int = 0
    has_failed: bool = False


class BlockCacheServer:
    def __init__(self, cache: BlockCache, jobs: EngineJobs) -> None:
        self._cache = cache
        self._jobs = jobs
        self._prefixes: dict[int, _Prefix] = {}  # by id
        self._lock = threading.Lock()

    def start(self, sockets: Sockets) -> None:
        serve_calls("kv-lookups", sockets.lookups, sockets, Call, self._look_up)
        serve_pipelined_calls("kv-copies", sockets.copies, sockets, Call, self._begin)

    def _look_up(self, call: Call) -> Answer:
        return self._count(self._prefix(call).blocks, *call.numbers)

    def _count(self, prefix: CachedPrefix, limit: int) -> Answer:
        layout = self._cache.description.layout
        num_resident = prefix.count_resident(limit)
        num_resumable = prefix.count_resumable(num_resident) if layout and layout.has_checkpoints else num_resident
        return Answer([num_resident, num_resumable, prefix.count_in_use(num_resident)])

    def _begin(self, call: Call) -> Callable[[], Answer]:
        """Queue a call, and return the function that waits for its answer. If that raises, blocks are computed."""
        if call.method == "checkpoint_requests":
            self._drop(call)
            return partial(_after, self._jobs.between_steps(self._cache.checkpoint_requests))
        return self._begin_on(self._prefix(call), call)

    def _begin_on(self, prefix: _Prefix, call: Call) -> Callable[[], Answer]:
        submit, blocks = self._jobs.between_steps, prefix.blocks
        match call.method:
            case "look_up_later":
                return submit(partial(self._count, blocks, *call.numbers)).result
            case "checkpoints":
                return submit(lambda: Answer(list(map(blocks.count_resumable, call.numbers)))).result
            case "read":
                return partial(self._end_read, blocks, submit(partial(blocks.read, call.blocks, call.numbers)))
            case "begin_load":
                return partial(_after, submit(partial(blocks.begin_load, call.blocks)))
            case "write":
                return partial(self._end_write, prefix, submit(partial(blocks.write, len(call.blocks), call.numbers)))
            case _:
                return partial(self._end_load, prefix)

    def _end_read(self, prefix: CachedPrefix, started: Future[int]) -> Answer:
        if not (num_blocks := started.result()):
            return Answer([0])
        try:
            return Answer([num_blocks], self._cache.wait_for_copy())
        finally:
            self._jobs.before_updates(prefix.finish_read)

    def _end_write(self, prefix: _Prefix, started: Future[int]) -> Answer:
        had_failed, prefix.has_failed = prefix.has_failed, True
        num_blocks = started.result()
        copy_s = self._cache.wait_for_copy() if num_blocks else 0.0
        if had_failed:
            return Answer([0])
        prefix.has_failed = False
        prefix.num_written += num_blocks
        return Answer([num_blocks], copy_s)

    def _end_load(self, prefix: _Prefix) -> Answer:
        """The reply need not wait for a step: the session's request can only arrive after it."""
        num_written, prefix.num_written, prefix.has_failed = prefix.num_written, 0, False
        self._jobs.before_updates(partial(prefix.blocks.finish_load, num_written))
        return Answer([num_written])

    def _drop(self, call: Call) -> None:
        with self._lock:
            for prefix_id in call.dropped:
                self._prefixes.pop(prefix_id, None)

    def _prefix(self, call: Call) -> _Prefix:
        self._drop(call)
        tokens = token_view(call.tokens)
        with self._lock:
            prefix = self._prefixes.get(call.prefix_id)
            if prefix is None:
                blocks = self._cache.new_prefix(call.cache_scope, tokens, call.images)
                prefix = self._prefixes[call.prefix_id] = _Prefix(blocks, len(tokens))
            elif new_tokens := tokens[prefix.num_tokens - call.start :]:
                prefix.blocks.extend(new_tokens)
                prefix.num_tokens += len(new_tokens)
            return prefix


def _after(job: Future[None]) -> Answer:
    job.result()
    return Answer()
