"""The router's tracing interface, and a default that records nothing."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from paceline.router.rounds.actions import RoundObserver
from paceline.types.messages import Trace
from paceline.types.params import SamplingParams
from paceline.types.requests import Completed, Request


class RequestSpan(Protocol):
    def trace(self) -> Trace:
        """Return the parent context for the request's round spans and for worker spans outside rounds."""


class RouterSpans(Protocol):
    """Traces requests. No method may block."""

    @property
    def observers(self) -> Sequence[RoundObserver]: ...

    @property
    def lost(self) -> int:
        """The number of spans that reached no collector."""

    def start_request(self, request: Request, versions: Mapping[str, str] | None = None, /) -> RequestSpan: ...

    def record_decision(self, session_id: str, message: str, guardrails_version: str, /) -> None:
        """Record a guardrail decision. ``session_id`` is empty if no session triggered it."""

    def bind_session(self, span: Any, session_id: str, sampling: SamplingParams, /) -> None:
        """Record the request's session and its resolved sampling parameters, including the seed."""

    def end_request(self, span: Any, outcome: Completed | BaseException, /, *, drifted: bool = False) -> None: ...


@dataclass(slots=True)
class _NoSpan:
    parent: Trace  # the caller's context, which passes through to the workers

    def trace(self) -> Trace:
        return self.parent


class NoSpans:
    observers: Sequence[RoundObserver] = ()
    lost = 0

    def start_request(self, request: Request, versions: Mapping[str, str] | None = None) -> RequestSpan:
        return _NoSpan(request.trace)

    def _ignore(self, *args: object, **kwargs: object) -> None: ...

    record_decision = bind_session = end_request = _ignore
