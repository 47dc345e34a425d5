"""Opens the sessions that reach one worker together in a single RPC, which costs more than opening a session does."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from paceline.common.types.errors import DeadlineExceeded, PacelineError, Unavailable
from paceline.v1 import common_pb2 as common

# These bound the time for which one call occupies the worker's event loop.
MAX_SESSIONS = 32
MAX_BYTES = 32 << 10

CallOpen = Callable[[common.SessionOpen, float], Awaitable[common.OpenResponse]]  # takes a timeout


@dataclass(slots=True)
class _Batch:
    request: common.SessionOpen
    response: asyncio.Future[common.OpenResponse] = field(init=False)


class OpenBatcher:
    def __init__(self, call: CallOpen) -> None:
        self._call = call
        self._unsent: _Batch | None = None

    async def open(self, request: common.SessionOpen, timeout_s: float, *, alone: bool) -> common.OpenResponse:
        """``alone`` is for a session that is slow to open. Raises PacelineError."""
        if not alone and (response := await self._open_in_batch(request, timeout_s)) is not None:
            return response
        return await self._call(request, timeout_s)

    async def _open_in_batch(self, request: common.SessionOpen, timeout_s: float) -> common.OpenResponse | None:
        """Return None if the session needs a call of its own, to be opened or to learn why it was refused."""
        batch = self._unsent
        if batch is None or not _fits(request, batch.request):
            batch = self._unsent = _Batch(request)
            batch.response = asyncio.ensure_future(self._send(batch, timeout_s))
            return await batch.response
        index = len(batch.request.more)
        batch.request.more.append(request)
        try:
            more = (await asyncio.shield(batch.response)).more
        except Unavailable, DeadlineExceeded:
            raise
        except PacelineError:  # it concerns the first session
            return None
        return more[index] if index < len(more) and more[index].incarnation else None

    async def _send(self, batch: _Batch, timeout_s: float) -> common.OpenResponse:
        if self._unsent is batch:
            self._unsent = None
        return await self._call(batch.request, timeout_s)


def _fits(request: common.SessionOpen, first: common.SessionOpen) -> bool:
    return 1 + len(first.more) < MAX_SESSIONS and first.ByteSize() + request.ByteSize() <= MAX_BYTES
