"""What changes from one of a session's rounds to the next: their times, and the credit granted for them."""

from dataclasses import dataclass

from paceline.common.types.messages import Timing
from paceline.common.types.requests import Waits


@dataclass(slots=True)
class RoundTimes:
    """Seconds on the caller's clock, for the current round, and the totals of all rounds."""

    last_commit_at: float  # the arrival time before the first commit
    advanced_at: float  # the latest progress other than a commit
    initial_router_us: float = 0.0  # ``RoundsState.router_us_per_session`` when the session began
    began_at: float = 0.0
    ready_at: float = 0.0
    sent_at: float = 0.0
    network_us: int = 0
    earlier_prefill_s: float = 0.0  # that its verifier had spent on prefills when the round began; see ``modes``
    _total_draft_us: int = 0
    _total_verify_us: int = 0
    _total_network_us: int = 0

    def totals(self, router_us_per_session: float) -> Waits:
        router_us = int(router_us_per_session - self.initial_router_us)
        return Waits(self._total_draft_us, self._total_verify_us, router_us, self._total_network_us)

    def begin(self, now: float) -> None:
        self.began_at = now
        self.ready_at = now
        self.sent_at = now
        self.network_us = 0

    def mark_ready(self, now: float) -> None:
        self.ready_at = now

    def mark_prefills(self, total_s: float) -> None:
        self.earlier_prefill_s = total_s

    def mark_sent(self, now: float) -> None:
        self.sent_at = now

    def commit(self, now: float) -> tuple[float, float, Waits]:
        """End the round and begin the next. Return its duration, the time since the previous commit, and its waits."""
        waits = Waits(int((self.ready_at - self.began_at) * 1e6), int((now - self.sent_at) * 1e6), 0, self.network_us)
        self._total_draft_us += waits.draft_us
        self._total_verify_us += waits.verify_us
        self._total_network_us += waits.network_us
        lasted_s = now - self.began_at
        since_s = now - self.last_commit_at
        self.last_commit_at = now
        self.begin(now)
        return lasted_s, since_s, waits

    def add_network_time(self, network_us: int) -> None:
        self.network_us += network_us

    def advance(self, at: float) -> None:
        self.advanced_at = max(self.advanced_at, at)

    def end_pause(self, now: float) -> None:
        """A pause caused by the client does not count as latency."""
        self.last_commit_at = now


@dataclass(slots=True)
class QueueTime:
    """The time from a session's submission to its first step, without the waits for drafts and the cache tiers."""

    submitted_at: float
    held_s: float = 0.0  # the part in the router's queue
    _known_s: float | None = None

    def record_start(self, now: float) -> None:
        self.held_s = now - self.submitted_at

    def record_opening(self, now: float) -> None:
        """How long the verifier lets it wait is known only from its first round."""
        if self._known_s is None:
            self._known_s = now - self.submitted_at

    def record_first_round(self, times: RoundTimes, timing: Timing) -> None:
        loaded_at = max(times.ready_at, times.began_at + (timing.cache_load_us or 0) / 1e6)
        step_at = times.sent_at + timing.queue_us / 1e6
        self._known_s = (self._known_s or 0.0) + max(0.0, step_at - loaded_at)

    def seconds(self, now: float) -> float:
        return now - self.submitted_at if self._known_s is None else self._known_s


@dataclass(slots=True)
class GrantedCredit:
    """The rounds that the verifier may run without a task for each."""

    last_round: int = 0
    max_round: int = 0  # a recall does not lower it, since the verifier may already have used the credit
    renewal_round: int = 0  # 0 renews it at once

    def grant(self, round_id: int, num_rounds: int) -> None:
        self.last_round = round_id + num_rounds - 1
        self.max_round = max(self.max_round, self.last_round)
        self.renewal_round = round_id + (num_rounds + 1) // 2

    def renew_at_once(self) -> None:
        self.renewal_round = 0
