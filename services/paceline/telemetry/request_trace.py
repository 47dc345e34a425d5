"""The spans of one choice on one model: ``paceline.generate``, and under it the phases, tool calls and rounds.

**Tail sampling.** The phases and last rounds of an unsampled request are buffered. If the request turns out slow,
failed, lossy, resumed or drifted, they are exported under its original trace id. Worker spans are not.
"""

import json
import time
from collections.abc import Mapping, Sequence

from opentelemetry.context import Context
from opentelemetry.trace import Span, SpanKind, Status, StatusCode, set_span_in_context
from opentelemetry.util.types import AnyValue

from paceline.common.types.chat import Delta, ParsedArguments, ParsedCall
from paceline.common.types.errors import DeadlineExceeded, Overloaded, PacelineError, Unavailable
from paceline.common.types.facts import RoundFact
from paceline.common.types.images import PromptImage
from paceline.common.types.messages import NO_TRACE, Trace
from paceline.common.types.params import SamplingParams
from paceline.common.types.requests import Completed, Request
from paceline.telemetry import names
from paceline.telemetry.provider import Tracing, extract, inject, safe_text
from paceline.telemetry.request_attributes import (
    OutputSummary,
    completion_attributes,
    content_attributes,
    effective_sampling,
    request_attributes,
    time_attributes,
)
from paceline.telemetry.round_spans import RoundSpans
from paceline.telemetry.timeline import Phase, Timeline
from paceline.telemetry.traced_tokens import Transcriber, stretch_attributes
from paceline.text.output_processor import TokenReader

STRETCH_TOKENS = 256
TEXT_STRETCH_TOKENS = 64  # so that its words fit on a screen
_SERVICE_ERRORS = (DeadlineExceeded, Overloaded, Unavailable)  # their messages describe only the cluster


class RequestTrace:
    """Implements ``router.spans.RequestSpan``, which documents those methods."""

    def __init__(self, tracing: Tracing, request: Request, versions: Mapping[str, str], sibling: Trace) -> None:
        self.session_id = ""
        self.records_words = request.content == "text"
        self._tracing = tracing
        self._request = request
        self._start_ns = time.time_ns()
        self._span = tracing.start_server_span(names.GENERATE, request.trace, sibling, self._start_ns)
        self._is_sampled = self._span.is_recording()
        self._ids = inject(self._span)
        self.context = set_span_in_context(self._span, Context())  # the parent of its other spans
        self._attributes: dict[str, AnyValue] = {names.VERSIONS + key: text for key, text in versions.items() if text}
        self._timeline = Timeline(self._start_ns, TEXT_STRETCH_TOKENS if self.records_words else STRETCH_TOKENS)
        self._output = OutputSummary()
        self._phases: list[Phase] = []  # not exported yet
        self._tool_calls: dict[int, Phase] = {}  # by index
        self._transcriber: Transcriber | None = None
        has_rounds = tracing.config.level in {"round", "step"}
        self._rounds = RoundSpans(self._start_ns, with_ids=self.records_words) if has_rounds else None
        self._caused_decision = False

    def trace(self) -> Trace:
        # During a rolling upgrade, the spans of 0.6.0's workers still have token ids.
        if self._tracing.config.level == "step" and self._request.content != "hashes":
            return self._ids
        return Trace(self._ids.traceparent[:-2] + "00")

    def sampled_traceparent(self) -> str:
        return self._ids.traceparent if self._is_sampled else ""

    def begin_phase(self, name: str) -> None:
        self._timeline.begin(name, time.time_ns())

    def add_deltas(self, deltas: Sequence[Delta]) -> None:
        now_ns = time.time_ns()
        for delta in deltas:
            if isinstance(delta, ParsedCall):
                call = self._tool_calls[delta.index] = Phase(names.TOOL_CALL, now_ns, now_ns)
                call.attributes = {names.TOOL_NAME: safe_text(delta.name), names.TOOL_CALL_ID: delta.call_id}
            elif isinstance(delta, ParsedArguments) and delta.index in self._tool_calls:  # unless resumed within it
                self._tool_calls[delta.index].end_ns = now_ns

    def add_images(self, images: Sequence[PromptImage]) -> None:
        if images:
            described = [image.describe() for image in images]
            if not self.records_words:  # a digest would confirm a guess of the picture
                described = [{name: value for name, value in one.items() if name != "digest"} for one in described]
            self._attributes[names.IMAGES] = json.dumps(described)

    def bind_session(self, session_id: str, sampling: SamplingParams, reader: TokenReader | None) -> None:
        self.session_id = session_id
        self._attributes |= {names.SESSION_ID: session_id, **effective_sampling(sampling)}
        if reader is not None:
            self._transcriber = Transcriber(reader)
        self.begin_phase(names.VERIFIER_QUEUE)

    def session_opened(self, held_s: float) -> None:
        self._timeline.session_opened(int(1e9 * held_s))

    def add_round(self, fact: RoundFact, now_ns: int) -> None:
        self._timeline.add_round(fact, now_ns)
        if self._timeline.ended:
            self._take_phases()
            if self._is_sampled or self._is_slow(now_ns):  # exporting a long answer at once would stall the others
                self._export_phases()
        if self._rounds is not None:
            self._rounds.add(fact, now_ns)
            if self._is_sampled:
                self._rounds.export(self._tracing, self.context)

    def mark_decision(self) -> None:
        self._caused_decision = True

    def end(self, outcome: Completed | BaseException, *, drifted: bool) -> None:
        now_ns = time.time_ns()
        self._timeline.end(now_ns)
        self._take_phases()
        flags = {
            names.FAILED: isinstance(outcome, Exception),
            names.SLOW: self._is_slow(now_ns),
            names.LOSSY: self._output.is_lossy,
            names.RESUMED: self._request.resume is not None or self._timeline.num_failovers > 0,
            names.DRIFT: drifted or self._caused_decision,
        }
        if not self._is_sampled and not any(flags.values()):
            return
        self._phases += self._tool_calls.values()
        self._export_phases()
        if self._rounds is not None:
            self._rounds.export(self._tracing, self.context)
        self._export_root(outcome, flags, now_ns)  # last, so that a trace is whole once a search finds it

    def _is_slow(self, now_ns: int) -> bool:
        return now_ns - self._start_ns > 1e9 * self._tracing.config.slow_s

    def _take_phases(self) -> None:
        for phase in self._timeline.take_ended():
            self._phases.append(phase)
            if phase.stretch is not None:
                self._output.add(phase.stretch)

    def _export_phases(self) -> None:
        phases, self._phases = self._phases, []
        if self._tracing.config.level == "request":
            return
        for phase in phases:
            attributes = phase.attributes
            if phase.stretch is not None:
                attributes = stretch_attributes(phase.stretch, with_ids=self.records_words)
                if self._transcriber is not None:
                    attributes |= self._transcriber.attributes(phase.stretch)
            kind = SpanKind.INTERNAL
            span = self._tracing.start_forced_span(NO_TRACE, phase.name, self.context, kind, phase.start_ns)
            span.set_attributes(attributes)
            if phase.error:
                span.set_status(Status(StatusCode.ERROR, phase.error))
            span.end(phase.end_ns)

    def _export_root(self, outcome: Completed | BaseException, flags: Mapping[str, bool], now_ns: int) -> None:
        request = self._request
        span = self._span
        if not self._is_sampled:
            parent = extract(request.trace)
            span = self._tracing.start_forced_span(self._ids, names.GENERATE, parent, SpanKind.SERVER, self._start_ns)
        attributes = {
            **request_attributes(request),
            **self._attributes,
            **content_attributes(request, self._output, outcome),
            **time_attributes(self._timeline, self._start_ns),
            **flags,
        }
        if self._rounds is not None and self._rounds.num_dropped:
            attributes[f"{names.CUT}rounds"] = self._rounds.num_dropped
        if isinstance(outcome, BaseException):
            attributes[names.USAGE_OUTPUT_TOKENS] = self._output.num_tokens
            _set_error(span, outcome, with_text=self.records_words)
        else:
            attributes |= completion_attributes(outcome)
        span.set_attributes(attributes)
        span.end(now_ns)


def _set_error(span: Span, error: BaseException, *, with_text: bool) -> None:
    """Mark a span as failed. A message can quote the request or its output, and an unexpected error's anything."""
    if not isinstance(error, Exception):  # cancellation
        kind = "cancelled"
        description = "ended before it was complete"
    else:
        kind = type(error).__name__
        description = str(error) if isinstance(error, PacelineError if with_text else _SERVICE_ERRORS) else ""
    span.set_attribute(names.ERROR_TYPE, kind)
    span.set_status(Status(StatusCode.ERROR, safe_text(description)))
