"""What the router counted since it started. Units are in the names; averages are left to whoever reads."""

from __future__ import annotations

from dataclasses import dataclass, field

from paceline.nouns.workers import CacheTier, Side, UnusedDrafter


@dataclass(slots=True)
class RoundCounters:
    """Counted by ``rounds``."""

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
    late_draft_tokens: int = 0  # that came when no round waited for them
    ignored_messages: int = 0  # late, repeated, or of sessions that are over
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

    def opened(self, side: Side) -> None:
        """A session is opened on a worker."""
        if side is Side.VERIFIER:
            self.verifier_opens += 1
        else:
            self.draft_opens += 1


@dataclass(slots=True)
class LinkCounters:
    """Counted by the connection to one worker."""

    messages_sent: int = 0
    messages_received: int = 0
    sessions_sent: int = 0  # tasks in the messages sent
    sessions_received: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    connects: int = 0
    losses: int = 0


@dataclass(frozen=True, slots=True)
class WorkerState:
    """A worker as the router sees it."""

    address: str
    side: str  # verifier or draft
    up: bool
    leaving: bool  # it takes no more sessions
    error: str  # what it is down for; empty while it is up
    sessions: int
    breaker: str  # of draft workers; empty for verifiers
    cohorts: int  # of verifiers; 0 for draft workers
    link: LinkCounters
    waiting: int = 0  # of verifiers, as after its last step: sessions that wait for KV space
    preemptions: int = 0  # and those that had to make room since it started
    recomputed_tokens: int = 0  # for that
    kv_usage: float = 0.0  # of verifiers: the share of their KV positions that sessions hold
    cache: tuple[CacheTier, ...] = ()  # where it keeps computed prefixes beyond its engine
    unused_drafters: tuple[UnusedDrafter, ...] = ()  # of draft workers


@dataclass(frozen=True, slots=True)
class LeaseState:
    """Sessions with a lease on the same two workers."""

    verifier: str  # address
    draft: str  # empty where nobody drafts for them
    sessions: int


@dataclass(frozen=True, slots=True)
class TenantState:
    """A tenant with requests at the router."""

    tenant: str
    weight: int
    under_way: int
    waiting: int
    refused: int  # since the router started


@dataclass(frozen=True, slots=True)
class OversightCounters:
    """Of audit log, traces and guardrails."""

    records_written: int = 0
    records_dropped: int = 0
    unaudited_answers: int = 0
    spans_lost: int = 0
    rulings: tuple[tuple[str, str, int], ...] = ()  # rule, event, how often


@dataclass(frozen=True, slots=True)
class RouterStats:
    """A snapshot."""

    under_way: int
    waiting: int
    tenants: tuple[TenantState, ...]  # the busiest
    rounds: RoundCounters
    workers: tuple[WorkerState, ...] = field(default=())
    leases: tuple[LeaseState, ...] = ()
    oversight: OversightCounters = OversightCounters()

    @property
    def messages(self) -> int:
        """Round messages, both ways, all workers."""
        return sum(w.link.messages_sent + w.link.messages_received for w in self.workers)

    @property
    def messages_per_token(self) -> float | None:
        """Round messages per committed token; None before the first."""
        return self.messages / self.rounds.committed_tokens if self.rounds.committed_tokens else None

    @property
    def sessions_per_message(self) -> float | None:
        """Sessions that rode in a round message, on average; None before the first."""
        ridden = sum(w.link.sessions_sent + w.link.sessions_received for w in self.workers)
        return ridden / self.messages if self.messages else None

    @property
    def router_share(self) -> float | None:
        """The router's own time over the time of all rounds (waiting for workers included); None before the first."""
        whole = self.rounds.router_us + self.rounds.draft_wait_us + self.rounds.verify_wait_us
        return self.rounds.router_us / whole if whole else None
