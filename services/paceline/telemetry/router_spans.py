"""The router's spans: ``paceline.generate`` and, below it, one ``paceline.round`` per round with its tokens.

Which model a token comes from is told in parallel arrays on the round's span: of events the SDK keeps only the last 128
of a span. A round commits at most 65 tokens, so an array of model ids, 256 characters each, stays below 17 KB: half of
the 32,766 bytes at which Lucene, behind Jaeger's Elasticsearch, refuses a value. The whole span stays below 40 KB.

**Tail sampling.** Of a request that is not sampled, the last rounds are remembered. If it turns out slow, failed,
lossy, resumed or drifted, its spans are made then, under the trace id it had all along; those of workers are not.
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
from paceline.telemetry.messages import MAX_MESSAGE_CHARS, messages
from paceline.telemetry.provider import MAX_ROUND_TOKENS, Tracing, extract, inject, text
from paceline.types.errors import PacelineError
from paceline.types.facts import RoundFact
from paceline.types.messages import NO_TRACE, TokenSource, Trace
from paceline.types.params import SamplingParams
from paceline.types.requests import Committed, Completed, Request, SamplingRequest, ToolCall, ToolCalls

INT64_LIMIT = 2**63  # of an OTLP integer; a larger one would lose the whole batch
TAIL_ROUNDS, MAX_AUTHORS, MAX_BAGGAGE = 256, 128, 8
_KEPT_FOR = (names.FAILED, names.SLOW, names.LOSSY, names.RESUMED, names.DRIFT)


@dataclass(slots=True)
class OtelRequestSpan:
    """What is known of one request so far. Without a collector it only carries the context."""

    request: Request
    own: Trace
    for_workers: Trace
    span: Span | None = None  # if it is sampled
    began_ns: int = field(default_factory=time.time_ns)
    heard_ns: int = 0  # when its last round ended
    session_id: str = ""
    attributes: dict[str, AnyValue] = field(default_factory=dict)
    rounds: deque[tuple[RoundFact, int, int]] = field(default_factory=deque)  # that have no span; start and end
    authors: list[str] = field(default_factory=list)  # of its first tokens
    drafters: set[str] = field(default_factory=set)
    committed: int = 0
    model: str = ""  # the verifier of the last round …
    verifier: str = ""  # … and its incarnation
    said: str = ""  # its beginning, if texts are kept
    calls: Sequence[ToolCall] = ()
    marks: set[str] = field(default_factory=set)  # of _KEPT_FOR
    cut: Counter[str] = field(default_factory=Counter)

    def trace(self) -> Trace:
        """The context that its rounds' spans hang under; sampled if workers are to make spans."""
        return self.for_workers

    def add(self, committed: Committed, verifier: str) -> None:
        verdict = committed.verdict
        self.committed += len(verdict.tokens)
        if len(self.authors) < MAX_AUTHORS:
            self.authors += _authors(committed)
        if verdict.verify_len:
            self.drafters.add(committed.drafter)
        if verdict.lossy:
            self.marks.add(names.LOSSY)
        if self.verifier not in ("", verifier):
            self.marks.add(names.RESUMED)
        self.model, self.verifier = verdict.verifier_model_id or self.model, verifier
        if self.request.content == "text":
            self.cut["characters"] += max(0, len(self.said) + len(verdict.text) - MAX_MESSAGE_CHARS)
            self.said = (self.said + verdict.text)[:MAX_MESSAGE_CHARS]


class OtelRouterSpans:
    """``router.spans.RouterSpans`` as OpenTelemetry spans."""

    def __init__(self, tracing: Tracing) -> None:
        self._tracing, self._level = tracing, tracing.config.level
        self._handles: dict[str, OtelRequestSpan] = {}  # by session

    @property
    def observers(self) -> tuple[Callable[[RoundFact], None], ...]:
        """Rounds are told of only if there is a collector."""
        return (self.round_ended,) if self._tracing.enabled else ()

    @property
    def lost(self) -> int:
        return self._tracing.lost

    def start_request(self, request: Request, versions: Mapping[str, str] | None = None) -> OtelRequestSpan:
        """A request arrives, perhaps with its caller's trace context."""
        handle = OtelRequestSpan(request, request.trace, request.trace)
        if self._tracing.enabled:
            span = self._tracing.tracer.start_span(names.GENERATE, extract(request.trace), kind=SpanKind.SERVER)
            handle.span = span if span.is_recording() else None
            handle.own = handle.for_workers = inject(span)
            handle.attributes = {names.VERSIONS + name: each for name, each in (versions or {}).items() if each}
        if handle.own.traceparent and (self._level != "step" or request.content == "hashes"):  # theirs have token ids
            handle.for_workers = Trace(handle.own.traceparent[:53] + "00")
        return handle

    def place(self, handle: OtelRequestSpan, session_id: str, sampling: SamplingParams) -> None:
        """What the request left open is settled: its session, the seed of its noise, the model's own options."""
        if self._tracing.enabled:
            handle.session_id, self._handles[session_id] = session_id, handle
            handle.attributes |= {names.SESSION_ID: session_id, **_used(sampling)}

    def round_ended(self, fact: RoundFact) -> None:
        """A round is over."""
        handle = self._handles.get(fact.session_id)
        if handle is None:
            return
        start_ns, handle.heard_ns = handle.heard_ns or handle.began_ns, time.time_ns()
        if fact.committed is not None:
            start_ns = handle.heard_ns - int(fact.lasted_s * 1e9)
            handle.add(fact.committed, fact.pairing.verifier_incarnation)
        if self._level != "request":
            handle.rounds.append((fact, start_ns, handle.heard_ns))
        if handle.span is not None:
            self._tell_rounds(handle, handle.span)
        elif len(handle.rounds) > TAIL_ROUNDS:
            handle.rounds.popleft()
            handle.cut["rounds"] += 1

    def _tell_rounds(self, handle: OtelRequestSpan, parent: Span) -> None:
        """A round's span has the id that the workers' spans name as their parent, if there are any."""
        while handle.rounds:
            fact, start_ns, end_ns = handle.rounds.popleft()
            ids = NO_TRACE if fact.trace == handle.for_workers else fact.trace
            span = self._tracing.start_as(
                ids, names.ROUND, set_span_in_context(parent, Context()), SpanKind.CLIENT, start_ns
            )
            span.set_attribute(names.ROUND_ID, fact.round_id)
            if fact.committed is None:
                span.set_attribute(names.ERROR_TYPE, "lost")
                span.set_status(Status(StatusCode.ERROR, "the round had no verdict"))
            else:
                span.set_attributes(_round_attributes(fact, fact.committed))
                if handle.request.content != "hashes":
                    span.set_attribute(names.COMMITTED_IDS, fact.committed.verdict.tokens)
            span.end(end_ns)

    def note_calls(self, session_id: str, calls: Sequence[ToolCall]) -> None:
        """Tools that a session's answer called."""
        if session_id in self._handles:
            self._handles[session_id].calls = calls

    def note_ruling(self, session_id: str, words: str, guardrails: str) -> None:
        """See RouterSpans."""
        if not self._tracing.enabled:
            return
        parent = Context()
        if (handle := self._handles.get(session_id)) is not None:
            parent = extract(handle.own)
            handle.marks.add(names.DRIFT)
        with self._tracing.start_as(NO_TRACE, names.GUARDRAIL, parent, SpanKind.INTERNAL, time.time_ns()) as span:
            span.add_event(words, {f"{names.VERSIONS}guardrails": guardrails})

    def end_request(
        self, handle: OtelRequestSpan, outcome: Completed | BaseException, *, drifted: bool = False
    ) -> None:
        """The answer is whole, or never will be."""
        if self._handles.get(handle.session_id) is handle:
            del self._handles[handle.session_id]
        request, span = handle.request, handle.span
        found = {
            names.FAILED: isinstance(outcome, Exception),
            names.SLOW: time.time_ns() - handle.began_ns > 1e9 * self._tracing.config.slow_s,
            names.RESUMED: request.resume is not None,
            names.DRIFT: drifted,
        }
        marks = {name: found.get(name, False) or name in handle.marks for name in _KEPT_FOR}
        if span is None:
            if not (self._tracing.enabled and any(marks.values())):
                return
            span = self._tracing.start_as(
                handle.own, names.GENERATE, extract(request.trace), SpanKind.SERVER, handle.began_ns
            )
        span.set_attributes({**_request_attributes(request), **handle.attributes, **_told(handle, outcome), **marks})
        if isinstance(outcome, BaseException):
            span.set_attribute(names.USAGE_OUTPUT_TOKENS, handle.committed)
            _fail(span, outcome, quoted=request.content != "hashes")
        else:
            span.set_attributes(_answer_attributes(outcome))
        span.end()
        self._tell_rounds(handle, span)  # after it: a full queue drops the last


def _authors(committed: Committed) -> list[str]:
    proposer, verifier = committed.proposer_model_id, committed.verdict.verifier_model_id
    return [proposer if source is TokenSource.ACCEPTED else verifier for source in committed.verdict.sources]


def _runs(authors: Sequence[str]) -> str:
    return " ".join(f"{text(name)[-64:]}×{len(list(run))}" for name, run in groupby(authors))


def _told(handle: OtelRequestSpan, outcome: Completed | BaseException) -> dict[str, AnyValue]:
    """Of what was said, and by whom, as much as may be kept and fits; and how much that leaves out."""
    request, cut, whole = handle.request, handle.cut, handle.request.content == "text"
    told: dict[str, AnyValue] = {
        names.RESPONSE_MODEL: text(handle.model),
        names.DRAFTERS: text(",".join(sorted(handle.drafters))),
        names.AUTHORS: _runs(handle.authors[:MAX_AUTHORS]),
        **{names.BAGGAGE + name: text(each) for name, each in islice(request.baggage.items(), MAX_BAGGAGE)},
    }
    cut.update(authors=handle.committed - MAX_AUTHORS, baggage=len(request.baggage) - MAX_BAGGAGE)
    if whole and (request.messages or request.text):
        told[names.INPUT_MESSAGES] = messages(request.messages or [("user", request.text or "")], cut)
    if handle.calls or handle.said:
        calls = tuple(call if whole else replace(call, arguments="") for call in handle.calls)
        ended = outcome.finish.reason.name.lower() if isinstance(outcome, Completed) else "error"
        said = ToolCalls("" if calls else handle.said, calls)
        told[names.OUTPUT_MESSAGES] = messages(
            [("assistant", said)], cut, finish_reason="tool_call" if calls else ended
        )
    told |= {names.CUT + what: count for what, count in (+cut).items()}
    return {name: each for name, each in told.items() if each}


def _request_attributes(request: Request) -> dict[str, AnyValue]:
    return {
        names.OPERATION_NAME: "text_completion" if request.messages is None else "chat",
        names.PROVIDER_NAME: "paceline",
        names.REQUEST_MODEL: text(request.model),
        **({names.REQUEST_ID: text(request.request_id)} if request.request_id else {}),
        names.TENANT: text(request.tenant),
        **_tools(request),
        **_given(request.sampling),
    }


def _used(sampling: SamplingParams) -> dict[str, AnyValue]:
    """The options an answer is sampled with."""
    options: dict[str, AnyValue] = {
        names.REQUEST_TEMPERATURE: sampling.temperature,
        names.REQUEST_TOP_P: sampling.top_p,
        names.REQUEST_TOP_K: sampling.top_k,
    }
    return options | ({names.REQUEST_SEED: sampling.seed} if sampling.seed < INT64_LIMIT else {})  # OTLP's are signed


def _tools(request: Request) -> dict[str, AnyValue]:
    """Those on offer."""
    functions = json.loads(request.tools.functions) if request.tools is not None else ()
    offered = [{"type": "function", "name": each["function"]["name"]} for each in functions]
    return {names.TOOL_DEFINITIONS: json.dumps(offered)} if offered else {}


def _given(sampling: SamplingRequest) -> dict[str, AnyValue]:
    """The options the caller gave, not yet validated."""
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
    count, model = len(verdict.tokens), text(verdict.verifier_model_id)
    assert count <= MAX_ROUND_TOKENS, count
    models = list(map(text, _authors(committed)))
    return {
        names.AUTHORS: _runs(models),
        names.COMMITTED_POSITIONS: tuple(range(committed.index, committed.index + count)),
        names.COMMITTED_SOURCES: [source.name.lower() for source in verdict.sources],
        names.COMMITTED_MODEL_IDS: models,
        names.COMMITTED_VERIFIER_IDS: (model,) * count,
        names.LEASE_EPOCH: committed.lease_epoch,
        names.DRAFTER: text(committed.drafter),
        names.DRAFTED: committed.drafted,
        names.VERIFIED: verdict.verify_len,
        names.ACCEPTED: verdict.accepted,
        names.LOSSY: verdict.lossy,
        names.MISSED_DRAFT: fact.missed_draft,
        names.DRAFT_WAIT_US: fact.waits.draft_us,
        names.VERIFY_WAIT_US: fact.waits.verify_us,
        names.NETWORK_US: fact.waits.network_us,
        names.DRAFT_WORKER: text(fact.draft_worker),
        names.VERIFIER: text(fact.verifier),
        names.VERIFIER_CHOSEN_FOR: fact.chosen_for,
    }


def _answer_attributes(outcome: Completed) -> dict[str, AnyValue]:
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


def _fail(span: Span, error: BaseException, *, quoted: bool) -> None:
    """Only our own errors are written for others to read; the text of any other may hold anything."""
    if not isinstance(error, Exception):  # cancellation
        kind, description = "cancelled", "ended before it was complete"
    else:
        kind, description = type(error).__name__, str(error) if quoted and isinstance(error, PacelineError) else ""
    span.set_attribute(names.ERROR_TYPE, kind)
    span.set_status(Status(StatusCode.ERROR, text(description)))
