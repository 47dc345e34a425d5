"""Router counters and status snapshots. Field names are JSON keys of ``/internal/status`` and must stay stable."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from paceline.common.types.facts import AheadOutcome, RoundFact
from paceline.common.types.workers import CacheTier, CacheUsage, LinkCounters, Side, UnusedDrafter
from paceline.speculation.steering import CanaryStatus, FiredRule


@dataclass(slots=True)
class RoundCounters:
    """Totals since the router started. The ``answers_*`` fields count sessions."""

    answers_started: int = 0
    answers_completed: int = 0
    answers_failed: int = 0
    answers_cancelled: int = 0
    rounds: int = 0
    committed_tokens: int = 0
    drafted_tokens: int = 0
    verified_tokens: int = 0
    accepted_tokens: int = 0
    missed_drafts: int = 0
    late_draft_tokens: int = 0  # arrived when no round was waiting for them
    ahead_hits: int = 0  # this and the next two: see AheadOutcome
    ahead_misses: int = 0
    ahead_absent: int = 0
    hidden_draft_us: int = 0  # estimated draft time that hits saved
    ignored_messages: int = 0  # late, duplicate, or for finished sessions
    verifier_opens: int = 0
    draft_opens: int = 0
    verifier_resyncs: int = 0
    draft_resyncs: int = 0
    verifiers_lost: int = 0
    drafts_lost: int = 0
    class_changes: int = 0
    verify_batches: int = 0
    verify_batch_sessions: int = 0
    router_us: float = 0.0
    draft_wait_us: int = 0
    verify_wait_us: int = 0
    network_us: int = 0

    def count_rounds(self, facts: Iterable[RoundFact]) -> None:
        outcomes = []
        for fact in facts:
            if fact.committed is None:
                continue
            verdict = fact.committed.verdict
            outcomes.append(fact.ahead)
            self.committed_tokens += len(verdict.tokens)
            self.drafted_tokens += fact.committed.drafted
            self.verified_tokens += verdict.verify_len
            self.accepted_tokens += verdict.accepted
            self.missed_drafts += fact.missed_draft
            self.hidden_draft_us += fact.hidden_draft_us
            self.draft_wait_us += fact.waits.draft_us
            self.verify_wait_us += fact.waits.verify_us
            self.network_us += fact.waits.network_us
        self.rounds += len(outcomes)
        self.ahead_hits += outcomes.count(AheadOutcome.HIT)
        self.ahead_misses += outcomes.count(AheadOutcome.MISS)
        self.ahead_absent += outcomes.count(AheadOutcome.ABSENT)

    def opened(self, side: Side) -> None:
        if side is Side.VERIFIER:
            self.verifier_opens += 1
        else:
            self.draft_opens += 1


@dataclass(frozen=True, slots=True)
class WorkerState:
    address: str
    side: str  # verifier or draft
    up: bool
    leaving: bool  # draining or cordoned
    error: str  # why it is down; empty while it is up
    sessions: int
    breaker: str  # circuit breaker state; empty for verifiers
    cohorts: int  # 0 for draft workers
    link: LinkCounters
    waiting: int = 0  # verifiers only: sessions waiting for KV cache space after the last step
    preemptions: int = 0  # since the verifier started
    recomputed_tokens: int = 0  # because of preemption
    kv_usage: float = 0.0  # verifiers only: fraction of the KV cache in use
    cache: tuple[CacheTier, ...] = ()  # prefix cache tiers outside the engine
    unused_drafters: tuple[UnusedDrafter, ...] = ()  # draft workers only
    engine: str = ""  # verifiers only, once they have connected
    cache_usage: CacheUsage | None = None  # verifiers with cache tiers only


@dataclass(frozen=True, slots=True)
class LeaseState:
    """The number of sessions that share one verifier and one draft worker."""

    verifier: str  # address
    draft: str  # empty for sessions without a draft worker
    sessions: int


@dataclass(frozen=True, slots=True)
class ModeState:
    """How a verifier's requests use one drafter."""

    verifier: str  # address
    drafter: str  # model id
    mode: str  # ahead, waiting or plain
    explanation: str
    requests: str  # which of them, such as "the drafter auto"


@dataclass(frozen=True, slots=True)
class TenantState:
    tenant: str
    weight: int
    under_way: int  # running requests
    waiting: int
    refused: int  # since the router started


@dataclass(frozen=True, slots=True)
class OversightCounters:
    """Totals for the audit log, tracing and guardrails."""

    records_written: int = 0
    records_dropped: int = 0
    unaudited_answers: int = 0
    spans_lost: int = 0
    rulings: tuple[tuple[str, str, int], ...] = ()  # guardrail decisions as (rule, event, count)


@dataclass(frozen=True, slots=True)
class GuardrailStatus:
    version: str  # label of the rules in force; empty if there are none
    refusal: str  # why the rules file is refused; empty while it is valid
    shared: bool  # whether the router has a Redis to share state through
    unavailable: tuple[str, ...]  # state stores that are failing: folder, redis
    fired: tuple[FiredRule, ...]
    canaries: tuple[CanaryStatus, ...]


@dataclass(frozen=True, slots=True)
class QueueTotals:
    """The sessions that have reached a stage of a model's overload queue."""

    model: str
    stage: str  # offered or placed
    requests: int = 0
    prefill_tokens: int = 0  # as expected on arrival
    held: int = 0  # the offered ones that still wait


@dataclass(frozen=True, slots=True)
class RouterStats:
    under_way: int  # running requests
    waiting: int
    tenants: tuple[TenantState, ...]  # the busiest
    rounds: RoundCounters
    workers: tuple[WorkerState, ...] = field(default=())
    leases: tuple[LeaseState, ...] = ()
    oversight: OversightCounters = OversightCounters()
    guardrails: GuardrailStatus | None = None  # None without a rules file
    calibration_errors: tuple[tuple[str, float], ...] = ()  # by drafter, once enough of its tokens were verified
    modes: tuple[ModeState, ...] = ()
    overload_queues: tuple[QueueTotals, ...] = ()

    @property
    def messages(self) -> int:
        """Round messages sent to and received from all workers."""
        return sum(worker.link.messages_sent + worker.link.messages_received for worker in self.workers)

    @property
    def messages_per_token(self) -> float | None:
        """Round messages per committed token; None before the first."""
        return self.messages / self.rounds.committed_tokens if self.rounds.committed_tokens else None

    @property
    def sessions_per_message(self) -> float | None:
        """Mean sessions per round message; None before the first message."""
        num_sessions = sum(worker.link.sessions_sent + worker.link.sessions_received for worker in self.workers)
        return num_sessions / self.messages if self.messages else None

    @property
    def router_share(self) -> float | None:
        """Router time as a fraction of total round time, including waits for workers; None before the first round."""
        total_us = self.rounds.router_us + self.rounds.draft_wait_us + self.rounds.verify_wait_us
        return self.rounds.router_us / total_us if total_us else None
