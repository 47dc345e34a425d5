"""Worker spans: ``paceline.draft`` and ``paceline.verify`` under the round's span, and ``paceline.step``.

A round that is not traced costs only a check of its trace context. Workers do not know a tenant's content policy, so
their spans have no token ids.
"""

from opentelemetry.context import Context
from opentelemetry.trace import Link, Span, SpanContext, SpanKind, Status, StatusCode
from opentelemetry.util.types import AnyValue

from paceline.common.types.facts import DraftPart, DraftRun, StepPart, StepRun
from paceline.telemetry import names
from paceline.telemetry.provider import MAX_LINKS, Tracing, extract, is_sampled, safe_text


class DraftSpans:
    def __init__(self, tracing: Tracing) -> None:
        self._tracing = tracing

    def draft_run(self, run: DraftRun) -> None:
        if not self._tracing.enabled:
            return
        for part in run.parts:
            if part.trace.is_sampled and is_sampled(context := extract(part.trace)):
                self._record_draft(run, part, context)

    def _record_draft(self, run: DraftRun, part: DraftPart, context: Context) -> None:
        attributes: dict[str, AnyValue] = {
            names.SESSION_ID: safe_text(part.session_id),
            names.ROUND_ID: part.round_id,
            names.DRAFTER: safe_text(run.drafter),
            names.MODEL_ID: safe_text(run.model_id),
            names.DRAFT_ASKED: part.asked,
            names.DRAFTED: part.drafted,
            names.DRAFT_SESSIONS: len(run.parts),
        }
        tracer = self._tracing.tracer
        _end(tracer.start_span(names.DRAFT, context, SpanKind.SERVER, attributes, start_time=run.start_ns), run)


class VerifierSpans:
    """Records steps. The span of a step and the spans of its rounds link to each other."""

    def __init__(self, tracing: Tracing) -> None:
        self._tracing = tracing

    def verify_step(self, run: StepRun) -> None:
        if not self._tracing.enabled:
            return
        traced = [(part, context) for part in run.parts if is_sampled(context := extract(part.trace))]
        if not traced:
            return
        step = self._start_step(run, len(traced))
        link = Link(step.get_span_context())
        for index, (part, context) in enumerate(traced):
            round_context = self._record_verify(run, part, context, link)
            if index < MAX_LINKS:
                step.add_link(round_context)
        _end(step, run)

    def _start_step(self, run: StepRun, num_traced: int) -> Span:
        attributes: dict[str, AnyValue] = {
            names.MODEL_ID: safe_text(run.model_id),
            names.STEP_ID: run.step.step_id,
            names.STEP_SESSIONS: run.step.sessions,
            names.STEP_TRACED: num_traced,
            names.STEP_ROWS: run.step.tokens,
            names.STEP_DURATION_US: run.step.duration_us,
        }
        # A step serves many traces, so an empty context keeps it from inheriting the current one.
        return self._tracing.tracer.start_span(names.STEP, Context(), attributes=attributes, start_time=run.start_ns)

    def _record_verify(self, run: StepRun, part: StepPart, context: Context, link: Link) -> SpanContext:
        attributes: dict[str, AnyValue] = {
            names.SESSION_ID: safe_text(part.session_id),
            names.REQUEST_ID: safe_text(part.request_id),
            names.TENANT: safe_text(part.tenant),
            names.ROUND_ID: part.round_id,
            names.MODEL_ID: safe_text(run.model_id),
            names.STEP_ID: run.step.step_id,
            names.VERIFY_ROWS: part.rows,
            names.VERIFY_REUSED: part.reused,
            names.VERIFIED: part.verify_len,
            names.ACCEPTED: part.accepted,
        }
        span = self._tracing.tracer.start_span(
            names.VERIFY, context, SpanKind.SERVER, attributes, links=(link,), start_time=run.start_ns
        )
        _end(span, run)
        return span.get_span_context()


def _end(span: Span, run: DraftRun | StepRun) -> None:
    if run.error:
        span.set_status(Status(StatusCode.ERROR, safe_text(run.error)))
    span.end(run.end_ns)
