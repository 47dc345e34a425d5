"""Router spans: ``paceline.generate`` and, under it, one ``paceline.round`` per round.

Per-token provenance is stored in parallel arrays on the round's span, because the SDK keeps only a span's last 128
events. A round commits at most 65 tokens, so an array of 256-character model ids stays below 17 KB. That is half of the
32,766 bytes at which Lucene, behind Jaeger's Elasticsearch, rejects a value. The whole span stays below 40 KB.

**Tail sampling.** The last rounds of an unsampled request are buffered. If the request turns out slow, failed, lossy,
resumed or drifted, its router spans are created at its end, under its original trace id. Worker spans are not.
"""

from __future__ import annotations

import json
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby, islice

from opentelemetry.context import Context
from opentelemetry.trace import Span, SpanKind, Status, StatusCode, set_span_in_context
from opentelemetry.util.types import AnyValue

from paceline.telemetry import names
from paceline.telemetry.messages import MAX_MESSAGE_CHARS, encode_messages
from paceline.telemetry.provider import MAX_ROUND_TOKENS, Tracing, extract, inject, safe_text
from paceline.types.errors import PacelineError
from paceline.types.facts import RoundFact
from paceline.types.messages import NO_TRACE, TokenSource, Trace
from paceline.types.params import SamplingParams
from paceline.types.requests import Committed, Completed, MessageBody, Request, RouteChoice, SamplingRequest

INT64_LIMIT = 2**63  # OTLP integers are signed, and a larger value would fail the whole batch
TAIL_ROUNDS = 256  # buffered per unsampled request
MAX_AUTHORS = 128
MAX_BAGGAGE = 8
_TAIL_FLAGS = (names.FAILED, names.SLOW, names.LOSSY, names.RESUMED, names.DRIFT)


@dataclass(slots=True)
class OtelRequestSpan:
    """The tracing state of one request. Without a collector it only carries the trace context."""

    request: Request
    context: Trace
    worker_context: Trace
    span: Span | None = None  # None unless the request is sampled
    start_ns: int = field(default_factory=time.time_ns)
    last_round_end_ns: int = 0
    session_id: str = ""
    attributes: dict[str, AnyValue] = field(default_factory=dict)
    rounds: deque[tuple[RoundFact, int, int]] = field(default_factory=deque)  # not yet exported; with start and end
    authors: list[str] = field(default_factory=list)  # the model behind each of the first tokens
    drafters: set[str] = field(default_factory=set)
    num_output_tokens: int = 0
    model: str = ""  # the target model of the last round
    verifier_incarnation: str = ""
    output_text: str = ""  # the start of the output, if the content policy allows text
    flags: set[str] = field(default_factory=set)  # a subset of _TAIL_FLAGS
    truncated: Counter[str] = field(default_factory=Counter)

    def trace(self) -> Trace:
        """Return the parent context for rounds. It is marked as sampled if workers should record spans."""
        return self.worker_context

    def add(self, committed: Committed, verifier_incarnation: str) -> None:
        verdict = committed.verdict
        self.num_output_tokens += len(verdict.tokens)
        if len(self.authors) < MAX_AUTHORS:
            self.authors += _authors(committed)
        if verdict.verify_len:
            self.drafters.add(committed.drafter)
        if verdict.lossy:
            self.flags.add(names.LOSSY)
        if self.verifier_incarnation not in ("", verifier_incarnation):
            self.flags.add(names.RESUMED)
        self.model = verdict.verifier_model_id or self.model
        self.verifier_incarnation = verifier_incarnation
        if self.request.content == "text":
            self.truncated["characters"] += max(0, len(self.output_text) + len(verdict.text) - MAX_MESSAGE_CHARS)
            self.output_text = (self.output_text + verdict.text)[:MAX_MESSAGE_CHARS]


class OtelRouterSpans:
    """The OpenTelemetry implementation of ``router.spans.RouterSpans``, which documents the methods."""

    def __init__(self, tracing: Tracing) -> None:
        self._tracing = tracing
        self._level = tracing.config.level
        self._handles: dict[str, OtelRequestSpan] = {}  # by session

    @property
    def observers(self) -> tuple[Callable[[Sequence[RoundFact]], None], ...]:
        return (self.rounds_ended,) if self._tracing.enabled else ()

    @property
    def lost(self) -> int:
        return self._tracing.lost

    def start_request(self, request: Request, versions: Mapping[str, str] | None = None) -> OtelRequestSpan:
        handle = OtelRequestSpan(request, request.trace, request.trace)
        if self._tracing.enabled:
            span = self._tracing.tracer.start_span(names.GENERATE, extract(request.trace), kind=SpanKind.SERVER)
            handle.span = span if span.is_recording() else None
            handle.context = handle.worker_context = inject(span)
            handle.attributes = {names.VERSIONS + name: value for name, value in (versions or {}).items() if value}
        # Clear the sampled flag for workers if their spans are not wanted, or would reveal token ids.
        if handle.context.traceparent and (self._level != "step" or request.content == "hashes"):
            handle.worker_context = Trace(handle.context.traceparent[:53] + "00")
        return handle

    def bind_session(self, handle: OtelRequestSpan, session_id: str, sampling: SamplingParams) -> None:
        if self._tracing.enabled:
            handle.session_id = session_id
            self._handles[session_id] = handle
            handle.attributes |= {names.SESSION_ID: session_id, **_effective_sampling(sampling)}

    def rounds_ended(self, facts: Sequence[RoundFact]) -> None:
        now_ns = time.time_ns()
        for fact in facts:
            handle = self._handles.get(fact.session_id)
            if handle is None:
                continue
            if fact.committed is None:
                start_ns = handle.last_round_end_ns or handle.start_ns
            else:
                start_ns = now_ns - int(fact.lasted_s * 1e9)
                handle.add(fact.committed, fact.pairing.verifier_incarnation)
            handle.last_round_end_ns = now_ns
            if self._level != "request":
                handle.rounds.append((fact, start_ns, now_ns))
            if handle.span is not None:
                self._export_rounds(handle, handle.span)
            elif len(handle.rounds) > TAIL_ROUNDS:
                handle.rounds.popleft()
                handle.truncated["rounds"] += 1

    def _export_rounds(self, handle: OtelRequestSpan, parent: Span) -> None:
        """Export the buffered rounds, each under the span id that its worker spans, if any, name as their parent."""
        while handle.rounds:
            fact, start_ns, end_ns = handle.rounds.popleft()
            ids = NO_TRACE if fact.trace == handle.worker_context else fact.trace
            context = set_span_in_context(parent, Context())
            span = self._tracing.start_forced_span(ids, names.ROUND, context, SpanKind.CLIENT, start_ns)
            span.set_attribute(names.ROUND_ID, fact.round_id)
            if fact.committed is None:
                span.set_attribute(names.ERROR_TYPE, "lost")
                span.set_status(Status(StatusCode.ERROR, "the round had no verdict"))
            else:
                span.set_attributes(_round_attributes(fact, fact.committed))
                if handle.request.content != "hashes":
                    span.set_attribute(names.COMMITTED_IDS, fact.committed.verdict.tokens)
            span.end(end_ns)

    def record_decision(self, session_id: str, message: str, guardrails: str) -> None:
        if not self._tracing.enabled:
            return
        parent = Context()
        if (handle := self._handles.get(session_id)) is not None:
            parent = extract(handle.context)
            handle.flags.add(names.DRIFT)
        now_ns = time.time_ns()
        with self._tracing.start_forced_span(NO_TRACE, names.GUARDRAIL, parent, SpanKind.INTERNAL, now_ns) as span:
            span.add_event(message, {f"{names.VERSIONS}guardrails": guardrails})

    def end_request(
        self, handle: OtelRequestSpan, outcome: Completed | BaseException, *, drifted: bool = False
    ) -> None:
        if self._handles.get(handle.session_id) is handle:
            del self._handles[handle.session_id]
        request = handle.request
        span = handle.span
        final_flags = {
            names.FAILED: isinstance(outcome, Exception),
            names.SLOW: time.time_ns() - handle.start_ns > 1e9 * self._tracing.config.slow_s,
            names.RESUMED: request.resume is not None,
            names.DRIFT: drifted,
        }
        flags = {name: final_flags.get(name, False) or name in handle.flags for name in _TAIL_FLAGS}
        if span is None:
            if not (self._tracing.enabled and any(flags.values())):
                return
            span = self._tracing.start_forced_span(
                handle.context, names.GENERATE, extract(request.trace), SpanKind.SERVER, handle.start_ns
            )
        span.set_attributes(
            {**_request_attributes(request), **handle.attributes, **_content_attributes(handle, outcome), **flags}
        )
        if isinstance(outcome, BaseException):
            span.set_attribute(names.USAGE_OUTPUT_TOKENS, handle.num_output_tokens)
            _set_error(span, outcome, include_message=request.content != "hashes")
        else:
            span.set_attributes(_completion_attributes(outcome))
        span.end()
        self._export_rounds(handle, span)  # after the request's span, because a full queue drops the newest


def _authors(committed: Committed) -> list[str]:
    proposer = committed.proposer_model_id
    verifier = committed.verdict.verifier_model_id
    return [proposer if source is TokenSource.ACCEPTED else verifier for source in committed.verdict.sources]


def _run_length_encode(authors: Sequence[str]) -> str:
    return " ".join(f"{safe_text(name)[-64:]}×{len(list(run))}" for name, run in groupby(authors))


def _content_attributes(handle: OtelRequestSpan, outcome: Completed | BaseException) -> dict[str, AnyValue]:
    """Describe the messages and their authors, within the content policy and size limits, and count what is omitted."""
    request = handle.request
    truncated = handle.truncated
    include_text = request.content == "text"
    attributes: dict[str, AnyValue] = {
        names.RESPONSE_MODEL: safe_text(handle.model),
        names.DRAFTERS: safe_text(",".join(sorted(handle.drafters))),
        names.AUTHORS: _run_length_encode(handle.authors[:MAX_AUTHORS]),
        **{names.BAGGAGE + name: safe_text(value) for name, value in islice(request.baggage.items(), MAX_BAGGAGE)},
    }
    truncated.update(authors=handle.num_output_tokens - MAX_AUTHORS, baggage=len(request.baggage) - MAX_BAGGAGE)
    if include_text and (request.messages or request.text):
        chat = request.messages or [("user", request.text or "")]
        attributes[names.INPUT_MESSAGES] = encode_messages(chat, truncated)
    calls = outcome.calls if isinstance(outcome, Completed) else ()
    if calls or handle.output_text:
        calls = tuple(call if include_text else replace(call, arguments="") for call in calls)
        finish_reason = outcome.finish.reason.name.lower() if isinstance(outcome, Completed) else "error"
        output = MessageBody("" if calls else handle.output_text, calls)
        attributes[names.OUTPUT_MESSAGES] = encode_messages(
            [("assistant", output)], truncated, finish_reason="tool_call" if calls else finish_reason
        )
    attributes |= {names.CUT + item: count for item, count in (+truncated).items()}
    return {name: value for name, value in attributes.items() if value}


def _request_attributes(request: Request) -> dict[str, AnyValue]:
    return {
        names.OPERATION_NAME: "text_completion" if request.messages is None else "chat",
        names.PROVIDER_NAME: "paceline",
        names.REQUEST_MODEL: safe_text(request.route.alias if request.route else request.model),
        **({names.REQUEST_ID: safe_text(request.request_id)} if request.request_id else {}),
        names.TENANT: safe_text(request.tenant),
        **_route_attributes(request.route),
        **_tool_attributes(request),
        **_requested_sampling(request.sampling),
    }


def _route_attributes(route: RouteChoice | None) -> dict[str, AnyValue]:
    if route is None:
        return {}
    attributes = {
        names.ROUTE: route.alias,
        names.ROUTE_VERSION: route.version,
        names.ROUTE_RULE: route.rule,
        names.ROUTE_FALLBACK: route.failed[0].reason if route.failed else "",
        names.ROUTE_FAILED_MODELS: safe_text(",".join(failure.model for failure in route.failed)),
    }
    return {name: value for name, value in attributes.items() if value}


def _effective_sampling(sampling: SamplingParams) -> dict[str, AnyValue]:
    options: dict[str, AnyValue] = {
        names.REQUEST_TEMPERATURE: sampling.temperature,
        names.REQUEST_TOP_P: sampling.top_p,
        names.REQUEST_TOP_K: sampling.top_k,
    }
    return options | ({names.REQUEST_SEED: sampling.seed} if sampling.seed < INT64_LIMIT else {})


def _tool_attributes(request: Request) -> dict[str, AnyValue]:
    functions = json.loads(request.tools.functions) if request.tools is not None else ()
    offered = [{"type": "function", "name": tool["function"]["name"]} for tool in functions]
    return {names.TOOL_DEFINITIONS: json.dumps(offered)} if offered else {}


def _requested_sampling(sampling: SamplingRequest) -> dict[str, AnyValue]:
    """Describe the options that the client set, which have not been validated yet."""
    options = {
        names.REQUEST_TEMPERATURE: sampling.temperature,
        names.REQUEST_TOP_P: sampling.top_p,
        names.REQUEST_TOP_K: sampling.top_k,
        names.REQUEST_MAX_TOKENS: sampling.max_tokens,
        names.REQUEST_SEED: sampling.seed,
    }
    return {name: value for name, value in options.items() if value is not None and abs(value) < INT64_LIMIT}


def _round_attributes(fact: RoundFact, committed: Committed) -> dict[str, AnyValue]:
    verdict = committed.verdict
    count = len(verdict.tokens)
    assert count <= MAX_ROUND_TOKENS, count
    models = list(map(safe_text, _authors(committed)))
    ahead = {names.AHEAD: fact.ahead.value, names.HIDDEN_DRAFT_US: fact.hidden_draft_us} if fact.ahead else {}
    return {
        **ahead,
        names.AUTHORS: _run_length_encode(models),
        names.COMMITTED_POSITIONS: tuple(range(committed.index, committed.index + count)),
        names.COMMITTED_SOURCES: [source.name.lower() for source in verdict.sources],
        names.COMMITTED_MODEL_IDS: models,
        names.COMMITTED_VERIFIER_IDS: (safe_text(verdict.verifier_model_id),) * count,
        names.LEASE_EPOCH: committed.lease_epoch,
        names.DRAFTER: safe_text(committed.drafter),
        names.DRAFTED: committed.drafted,
        names.VERIFIED: verdict.verify_len,
        names.LEAVES: 0,
        names.ACCEPTED: verdict.accepted,
        names.TRIMMED: committed.drafted - verdict.verify_len,
        names.LOSSY: verdict.lossy,
        names.MISSED_DRAFT: fact.missed_draft,
        names.DRAFT_WAIT_US: fact.waits.draft_us,
        names.VERIFY_WAIT_US: fact.waits.verify_us,
        names.NETWORK_US: fact.waits.network_us,
        names.DRAFT_WORKER: safe_text(fact.draft_worker),
        names.VERIFIER: safe_text(fact.verifier),
        names.VERIFIER_CHOSEN_FOR: fact.expected_cached_tokens,
    }


def _completion_attributes(outcome: Completed) -> dict[str, AnyValue]:
    stats = outcome.stats
    attributes: dict[str, AnyValue] = {
        names.USAGE_INPUT_TOKENS: outcome.prompt_tokens,
        names.USAGE_OUTPUT_TOKENS: outcome.completion_tokens,
        names.RESPONSE_FINISH_REASONS: (outcome.finish.reason.name.lower(),),
        names.ROUNDS: stats.rounds,
        names.MISSED_DRAFTS: stats.missed_drafts,
        names.DRAFTED: stats.drafted,
        names.VERIFIED: stats.verified,
        names.ACCEPTED: stats.accepted,
        names.LOSSY: stats.lossy,
    }
    if stats.tau is not None:
        attributes[names.TAU] = stats.tau
    return attributes


def _set_error(span: Span, error: BaseException, *, include_message: bool) -> None:
    """Mark a span as failed. Only a PacelineError's message is exported, since any other may contain sensitive data."""
    if not isinstance(error, Exception):  # cancellation
        kind = "cancelled"
        description = "ended before it was complete"
    else:
        kind = type(error).__name__
        description = str(error) if include_message and isinstance(error, PacelineError) else ""
    span.set_attribute(names.ERROR_TYPE, kind)
    span.set_status(Status(StatusCode.ERROR, safe_text(description)))
