"""Answers that draft workers tell each other, through Redis.

What a worker learns it puts there, under digests of the prompt and of its longer beginnings; for a prompt that it has
no answer to, it looks there. So nothing is sent to those who have no use for it, and a worker that starts anew knows
what was answered before. A key holds tenant and tokenizer: nobody finds what isn't theirs.

Drafters don't wait for any of this: a session may be a few rounds old when an answer to its prompt comes. What there is
no room or no time for is dropped.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from paceline.cache.blocks import Damaged, seal, unseal
from paceline.cache.continuations import Continuation, Whose
from paceline.cache.redis.shards import Shards
from paceline.cache.redis.store import ANSWER, RedisNotes
from paceline.runtime.complaints import Complaints

log = logging.getLogger(__name__)

WAITING = 256  # answers to tell or to look for, at most
MOST_TOKENS = 16_384  # of an answer that is told


class _Told(NamedTuple):
    whose: Whose
    answer: Continuation


class _Sought(NamedTuple):
    whose: Whose
    contexts: tuple[bytes, ...]
    take: Callable[[Continuation], object]


@dataclass(slots=True)
class SharingCounts:
    """What became of answers since the start."""

    told: int = 0
    found: int = 0
    missed: int = 0  # nobody had answered, or the server didn't
    dropped: int = 0  # there was too much to do


class SharedAnswers:
    """``drafters.continuation.Others``. Run it on the event loop that ``run`` is awaited on.

    Args:
        url: of the server, see ``cache.redis.address``.
        budget_s: how long the server may take for anything.
        ttl_s: how long an answer stays there.
    """

    def __init__(self, url: str, *, budget_s: float, ttl_s: float) -> None:
        self.counts = SharingCounts()
        self._shards = Shards(url, budget_s=budget_s)
        self._answers = RedisNotes(self._shards, ANSWER, ttl_s=ttl_s)
        self._waiting: deque[_Told | _Sought] = deque()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._work = asyncio.Event()
        self._complain = Complaints(log)

    def tell(self, whose: Whose, answer: Continuation) -> None:
        """See Others."""
        if len(answer.tokens) <= MOST_TOKENS:
            self._put(_Told(whose, answer))

    def seek(self, whose: Whose, contexts: tuple[bytes, ...], take: Callable[[Continuation], object]) -> None:
        """See Others."""
        self._put(_Sought(whose, contexts, take))

    async def run(self) -> None:
        """Tell and look, until cancelled."""
        self._loop = asyncio.get_running_loop()
        try:
            await self._shards.start()
            while True:
                self._work.clear()
                while self._waiting:
                    await self._do(self._waiting.popleft())
                await self._work.wait()
        finally:
            await self._shards.close()

    def close(self) -> None:
        """See Runner: ``run`` lets go of everything."""

    def _put(self, job: _Told | _Sought) -> None:
        if len(self._waiting) >= WAITING:
            self.counts.dropped += 1
            return
        self._waiting.append(job)
        if self._loop is not None:
            with suppress(RuntimeError):  # it has ended, and a drafter hasn't yet
                self._loop.call_soon_threadsafe(self._work.set)

    async def _do(self, job: _Told | _Sought) -> None:
        try:
            await (self._tell(job) if isinstance(job, _Told) else self._seek(job))
        except Exception as error:  # noqa: BLE001  # drafts can do without, and the worker goes on
            self._complain("an answer could not be shared: %r", error, cause=error)

    async def _tell(self, job: _Told) -> None:
        record = job.answer.pack()
        keys = map(job.whose.key_of, job.answer.contexts)
        self.counts.told += await self._answers.keep({key: seal(key, [record]) for key in keys})

    async def _seek(self, job: _Sought) -> None:
        keys = list(map(job.whose.key_of, job.contexts))
        for key, record in zip(keys, await self._answers.find(keys), strict=True):
            with suppress(Damaged):
                answer = None if record is None else Continuation.unpack(bytes(unseal(key, record)))
                if answer is not None:
                    job.take(answer)
                    self.counts.found += 1
                    return
        self.counts.missed += 1
