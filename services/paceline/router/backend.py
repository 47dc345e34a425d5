"""What the two ingresses ask of a router, and the stand-in that answers until a target has been reached."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from typing import Any, Protocol

from paceline.runtime.rate_limited_log import RateLimitedLogger
from paceline.text.codec import TextCodec
from paceline.types.errors import PacelineError, Unavailable
from paceline.types.requests import Event, Model, Request, ToolCall

log = logging.getLogger(__name__)

_PAUSE_S = 0.25
_PAUSE_MAX_S = 2.0


class TokenReader(Protocol):
    """Reads an answer's tokens one after the other, special ones spelled out."""

    def read(self, token: int) -> str:
        """What a token would read like in the next place; nothing, if it ends within a character."""
        ...

    def feed(self, token: int) -> str:
        """Go on with a token; the text that is complete with it."""
        ...


class Backend(Protocol):
    """A router as its ingresses see it."""

    def generate(self, request: Request) -> AsyncGenerator[Event, None]:
        """Started, then Committed per round, then Completed; closing the generator ends the answer.

        Raises:
            PacelineError: the answer cannot begin or go on.
        """
        ...

    def models(self) -> Sequence[Model]:
        """Models served, and by how many."""
        ...

    def token_reader(self, model: str, prompt: Sequence[int]) -> TokenReader | None:
        """Of a model's tokens after a prompt; None where no tokenizer is known."""
        ...

    def codec(self, model: str) -> tuple[TextCodec | None, int]:
        """A model's tokenizer, if it is known, and its context length. Raises NotFound if nobody serves it."""
        ...

    def tool_format(self, model: str) -> str:
        """How a model writes calls of tools; see ``text.tools.formats``. Raises NotFound for one that isn't served."""
        ...

    def note_calls(self, session_id: str, calls: Sequence[ToolCall]) -> None:
        """An answer that has just been completed called tools: for its trace."""
        ...

    def stats(self) -> Mapping[str, Any]:
        """Counters and gauges, JSON-ready."""
        ...

    async def close(self, grace_s: float) -> None:
        """Let go of the workers once all answers have ended, those that take longer than ``grace_s`` with Leaving."""
        ...


class Connecting:
    """A backend that connects to its router in the background.

    Until then it serves no model and answers Unavailable, so that ingresses can listen (and say so) before the first
    target is up, and a target that comes late needs no restart.
    """

    def __init__(self, connect: Callable[[], Awaitable[Backend]]) -> None:
        self._connect = connect
        self._router: Backend | None = None
        self._reason = "the router has not reached a target yet"
        self._since = time.monotonic()
        self._complain = RateLimitedLogger(log)
        self._task = asyncio.get_running_loop().create_task(self._keep_connecting())

    async def _keep_connecting(self) -> None:
        pause = _PAUSE_S
        while self._router is None:
            began = time.monotonic()
            try:
                self._router = await self._connect()
            except PacelineError as error:
                self._reason = f"the router has not reached a target yet: {error}"
                if time.monotonic() - began > _PAUSE_MAX_S:
                    pause = _PAUSE_S  # it has waited long enough, for targets that may come at any moment
                self._complain("%s; it goes on trying", self._reason)
                await asyncio.sleep(pause)
                pause = min(2 * pause, _PAUSE_MAX_S)

    async def attempted(self, within_s: float) -> None:
        """Wait until there is a router, but no longer than ``within_s``."""
        await asyncio.wait((self._task,), timeout=within_s)

    @property
    def failure(self) -> BaseException | None:
        """The bug that ended the attempts to connect, if one did."""
        if not self._task.done() or self._task.cancelled():
            return None
        return self._task.exception()

    @property
    def reason(self) -> str:
        """Why no target is served yet; empty once one is."""
        if any(model.verifiers for model in self.models()):
            return ""
        return self._reason if self._router is None else "no target verifier is up"

    def generate(self, request: Request) -> AsyncGenerator[Event, None]:
        """As the router's; raises Unavailable before there is one."""
        return self._connected().generate(request)

    def models(self) -> Sequence[Model]:
        """As the router's; none before there is one."""
        return self._router.models() if self._router else ()

    def token_reader(self, model: str, prompt: Sequence[int]) -> TokenReader | None:
        """As the router's; asked only about answers it has begun."""
        assert self._router is not None, "no router, no answer"
        return self._router.token_reader(model, prompt)

    def codec(self, model: str) -> tuple[TextCodec | None, int]:
        """As the router's; raises Unavailable before there is one."""
        return self._connected().codec(model)

    def tool_format(self, model: str) -> str:
        """As the router's; raises Unavailable before there is one."""
        return self._connected().tool_format(model)

    def note_calls(self, session_id: str, calls: Sequence[ToolCall]) -> None:
        """As the router's."""
        self._connected().note_calls(session_id, calls)

    def _connected(self) -> Backend:
        if self._router is None:
            raise Unavailable("the router has not reached a target yet")  # why is not for clients: it names workers
        return self._router

    def stats(self) -> Mapping[str, Any]:
        """As the router's, with how long this ingress has been up."""
        uptime = {"connected": self._router is not None, "uptime_s": round(time.monotonic() - self._since, 3)}
        return uptime | dict(self._router.stats() if self._router else {})

    async def close(self, grace_s: float) -> None:
        """Stop connecting, and close the router as it says."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        if self._router is not None:
            await self._router.close(grace_s)
