"""The router's tracing: starts a trace for each request, and hands it the rounds of its session."""

import time
from collections.abc import Callable, Mapping, Sequence

from opentelemetry.context import Context
from opentelemetry.trace import SpanKind

from paceline.common.types.facts import RoundFact
from paceline.common.types.messages import NO_TRACE, Trace
from paceline.common.types.params import SamplingParams
from paceline.common.types.requests import Completed, Request
from paceline.telemetry import names
from paceline.telemetry.provider import Tracing
from paceline.telemetry.request_trace import RequestTrace
from paceline.text.output_processor import TokenReader


class OtelRouterSpans:
    """The OpenTelemetry implementation of ``router.spans.RouterSpans``, which documents the methods."""

    def __init__(self, tracing: Tracing) -> None:
        assert tracing.enabled, "a router without a collector uses NoSpans"
        self._tracing = tracing
        self._traces: dict[str, RequestTrace] = {}  # by session

    @property
    def observers(self) -> tuple[Callable[[Sequence[RoundFact]], None], ...]:
        return (self.rounds_ended,)

    @property
    def lost(self) -> int:
        return self._tracing.lost

    def start_request(
        self, request: Request, versions: Mapping[str, str] | None = None, sibling: Trace = NO_TRACE
    ) -> RequestTrace:
        return RequestTrace(self._tracing, request, versions or {}, sibling)

    def bind_session(
        self, trace: RequestTrace, session_id: str, sampling: SamplingParams, reader: TokenReader | None = None
    ) -> None:
        trace.bind_session(session_id, sampling, reader)
        self._traces[session_id] = trace

    def rounds_ended(self, facts: Sequence[RoundFact]) -> None:
        now_ns = time.time_ns()
        for fact in facts:
            if (trace := self._traces.get(fact.session_id)) is not None:
                trace.add_round(fact, now_ns)

    def record_decision(self, session_id: str, message: str, guardrails: str) -> None:
        parent = Context()
        if (trace := self._traces.get(session_id)) is not None:
            parent = trace.context
            trace.mark_decision()
        now_ns = time.time_ns()
        with self._tracing.start_forced_span(NO_TRACE, names.GUARDRAIL, parent, SpanKind.INTERNAL, now_ns) as span:
            span.add_event(message, {f"{names.VERSIONS}guardrails": guardrails})

    def end_request(self, trace: RequestTrace, outcome: Completed | BaseException, *, drifted: bool = False) -> None:
        if self._traces.get(trace.session_id) is trace:
            del self._traces[trace.session_id]
        trace.end(outcome, drifted=drifted)
