"""One ``paceline.round`` span per round, at the levels ``round`` and ``step``.

Per-token provenance is stored in parallel arrays. A round commits at most 65 tokens, so an array of 256-character model
ids stays below 17 KB. That is half of the 32,766 bytes at which Lucene, behind Jaeger's Elasticsearch, rejects a value.
The whole span stays below 40 KB.
"""

from collections import deque

from opentelemetry.context import Context
from opentelemetry.trace import SpanKind, Status, StatusCode
from opentelemetry.util.types import AnyValue

from paceline.common.types.facts import RoundFact
from paceline.common.types.messages import NO_TRACE, TokenSource
from paceline.common.types.requests import Committed
from paceline.telemetry import names
from paceline.telemetry.provider import MAX_ROUND_TOKENS, Tracing, safe_text
from paceline.telemetry.stretch import AuthorRun
from paceline.telemetry.traced_tokens import format_authors

TAIL_ROUNDS = 256  # buffered per unsampled request


class RoundSpans:
    """The rounds of one request that are not exported yet."""

    def __init__(self, start_ns: int, *, with_ids: bool) -> None:
        self.num_dropped = 0
        self._with_ids = with_ids
        self._last_end_ns = start_ns
        self._rounds: deque[tuple[RoundFact, int, int]] = deque()  # with start and end

    def add(self, fact: RoundFact, now_ns: int) -> None:
        start_ns = self._last_end_ns if fact.committed is None else now_ns - int(fact.lasted_s * 1e9)
        self._last_end_ns = now_ns
        self._rounds.append((fact, start_ns, now_ns))
        if len(self._rounds) > TAIL_ROUNDS:
            self._rounds.popleft()
            self.num_dropped += 1

    def export(self, tracing: Tracing, parent: Context) -> None:
        """Each round gets the span id that its worker spans, if any, name as their parent."""
        while self._rounds:
            fact, start_ns, end_ns = self._rounds.popleft()
            ids = fact.trace if fact.trace.is_sampled else NO_TRACE
            span = tracing.start_forced_span(ids, names.ROUND, parent, SpanKind.CLIENT, start_ns)
            span.set_attribute(names.ROUND_ID, fact.round_id)
            if fact.committed is None:
                span.set_attribute(names.ERROR_TYPE, "lost")
                span.set_status(Status(StatusCode.ERROR, "the round had no verdict"))
            else:
                span.set_attributes(_round_attributes(fact, fact.committed))
                if self._with_ids:
                    span.set_attribute(names.COMMITTED_IDS, fact.committed.verdict.tokens)
            span.end(end_ns)


def _authors(committed: Committed) -> list[AuthorRun]:
    """Return a run for each token."""
    proposed = AuthorRun(safe_text(committed.proposer_model_id), True, 1)
    written = AuthorRun(safe_text(committed.verdict.verifier_model_id), False, 1)
    return [proposed if source is TokenSource.ACCEPTED else written for source in committed.verdict.sources]


def _round_attributes(fact: RoundFact, committed: Committed) -> dict[str, AnyValue]:
    verdict = committed.verdict
    count = len(verdict.tokens)
    assert count <= MAX_ROUND_TOKENS, count
    authors = _authors(committed)
    ahead = {names.AHEAD: fact.ahead.value, names.HIDDEN_DRAFT_US: fact.hidden_draft_us} if fact.ahead else {}
    return {
        **ahead,
        names.AUTHORS: format_authors(authors),
        names.COMMITTED_POSITIONS: tuple(range(committed.index, committed.index + count)),
        names.COMMITTED_SOURCES: [source.name.lower() for source in verdict.sources],
        names.COMMITTED_MODEL_IDS: [author.model for author in authors],
        names.COMMITTED_VERIFIER_IDS: (safe_text(verdict.verifier_model_id),) * count,
        names.LEASE_EPOCH: committed.lease_epoch,
        names.DRAFTER: safe_text(committed.drafter),
        names.DRAFTED: committed.drafted,
        names.VERIFIED: verdict.verify_len,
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
