"""The telemetry seam: what the router tells of requests and rounds. The default tells nobody."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from paceline.rounds.actions import RoundObserver
from paceline.types.messages import NO_TRACE, Trace
from paceline.types.params import SamplingParams
from paceline.types.requests import Completed, Request, ToolCall


class RequestSpan(Protocol):
    """A request's span."""

    def trace(self) -> Trace:
        """The context that the spans of its rounds, and of workers outside of rounds, hang under."""
        ...


class RouterSpans(Protocol):
    """Told of every request. Calls must not block."""

    @property
    def observers(self) -> Sequence[RoundObserver]:
        """Who wants to know of rounds."""
        ...

    @property
    def lost(self) -> int:
        """Spans that no collector got."""
        ...

    def start_request(self, request: Request, versions: Mapping[str, str] | None = None) -> RequestSpan: ...

    def note_ruling(self, session_id: str, words: str, guardrails: str) -> None:
        """A guardrail has decided something, over a session's round or end, or none's."""
        ...

    def place(self, handle: Any, session_id: str, sampling: SamplingParams) -> None:
        """What the request left open is settled: its session, the seed of its noise, the model's own options."""
        ...

    def note_calls(self, session_id: str, calls: Sequence[ToolCall]) -> None:
        """Tools that a session's answer called, told before its request ends."""
        ...

    def end_request(self, handle: Any, outcome: Completed | BaseException, *, drifted: bool = False) -> None: ...


class NoHandle:
    """A span nobody keeps; the caller's own context goes through to the workers."""

    __slots__ = ("_trace",)

    def __init__(self, trace: Trace = NO_TRACE) -> None:
        self._trace = trace

    def trace(self) -> Trace:
        return self._trace


class NoSpans:
    """Tells nobody."""

    observers: Sequence[RoundObserver] = ()
    lost = 0

    def note_ruling(self, session_id: str, words: str, guardrails: str) -> None: ...

    def start_request(self, request: Request, versions: Mapping[str, str] | None = None) -> NoHandle:
        return NoHandle(request.trace)

    def place(self, handle: Any, session_id: str, sampling: SamplingParams) -> None: ...

    def note_calls(self, session_id: str, calls: Sequence[ToolCall]) -> None: ...

    def end_request(self, handle: Any, outcome: Completed | BaseException, *, drifted: bool = False) -> None: ...
