"""The router's tracing interface, and a default that records nothing."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from paceline.common.types.chat import Delta
from paceline.common.types.images import PromptImage
from paceline.common.types.messages import NO_TRACE, Trace
from paceline.common.types.params import SamplingParams
from paceline.common.types.requests import Completed, Request
from paceline.router.rounds.actions import RoundObserver
from paceline.text.output_processor import TokenReader


class RequestSpan(Protocol):
    records_words: bool  # then ``bind_session`` needs a reader

    def trace(self) -> Trace:
        """Return the span's context. It is marked as sampled if workers should record spans under it."""

    def sampled_traceparent(self) -> str:
        """Return the span's context for the client, or an empty string unless the request is sampled."""

    def begin_phase(self, name: str, /) -> None:
        """Name what the request does from now on. Once it has a session, the phases follow from its rounds."""

    def session_opened(self, held_s: float, /) -> None:
        """Note that a verifier has accepted the session, after the router had held it for so long."""

    def add_deltas(self, deltas: Sequence[Delta], /) -> None:
        """Record the tool calls in the next part of the parsed output."""

    def add_images(self, images: Sequence[PromptImage], /) -> None:
        """Record the prompt's images, without their pixels."""


class RouterSpans(Protocol):
    """Traces requests. No method may block."""

    @property
    def observers(self) -> Sequence[RoundObserver]: ...

    @property
    def lost(self) -> int:
        """The number of spans that reached no collector."""

    def start_request(
        self, request: Request, versions: Mapping[str, str] | None = None, sibling: Trace = NO_TRACE, /
    ) -> RequestSpan:
        """``sibling`` is the context of another choice or attempt of the same client request, whose trace it shares."""

    def record_decision(self, session_id: str, message: str, guardrails_version: str, /) -> None:
        """Record a guardrail decision. ``session_id`` is empty if no session triggered it."""

    def bind_session(self, span: Any, session_id: str, sampling: SamplingParams, reader: TokenReader | None, /) -> None:
        """Record the request's session and its resolved sampling parameters. ``reader`` decodes its output."""

    def end_request(self, span: Any, outcome: Completed | BaseException, /, *, drifted: bool = False) -> None: ...


@dataclass(slots=True)
class _NoSpan:
    parent: Trace  # the caller's context, which passes through to the workers
    records_words: bool = False

    def trace(self) -> Trace:
        return self.parent

    def sampled_traceparent(self) -> str:
        return ""

    def begin_phase(self, name: str) -> None: ...

    def session_opened(self, held_s: float) -> None: ...

    def add_deltas(self, deltas: Sequence[Delta]) -> None: ...

    def add_images(self, images: Sequence[PromptImage]) -> None: ...


class NoSpans:
    observers: Sequence[RoundObserver] = ()
    lost = 0

    def start_request(self, request: Request, *args: object) -> RequestSpan:
        return _NoSpan(request.trace)

    def _ignore(self, *args: object, **kwargs: object) -> None: ...

    record_decision = bind_session = end_request = _ignore
