"""What the planner observes of a cluster, and the check of its plausibility."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, fields

from paceline.autoscaler.planning.settings import Profile
from paceline.common.types.workers import Side

CONCURRENCY_TOLERANCE = 0.1
MAX_UTILISATION = 1.5  # above 1 because a step is counted in the interval in which it ends


@dataclass(slots=True)
class Activity:
    """Totals of all routers and workers over one interval."""

    duration_s: float = 0.0
    arrived: float = 0.0  # requests that needed a verifier, so not those that a tenant's or router's limit refused
    refused: float = 0.0  # with status 429, for any reason
    started: float = 0.0  # requests that got their first token
    finished: float = 0.0
    prompt_tokens: float = 0.0  # of finished requests
    output_tokens: float = 0.0
    rounds: float = 0.0  # counted per session
    verified_tokens: float = 0.0
    evaluated_tokens: float = 0.0  # verified or late draft tokens whose predecessors were all accepted
    accepted_tokens: float = 0.0
    steps: float = 0.0
    step_tokens: float = 0.0  # computed in steps, so excluding prefix cache hits
    step_s: float = 0.0
    draft_runs: float = 0.0  # this and the next: of drafting ahead, only what drafting on request would take
    draft_s: float = 0.0
    ahead_hits: float = 0.0  # rounds that took their drafts from a tree
    ttft_sum_s: float = 0.0  # over started requests
    itl_sum_s: float = 0.0  # over output tokens
    offered: float = 0.0  # requests that entered the routers' overload queues
    offered_tokens: float = 0.0  # their expected prefill
    placed: float = 0.0  # requests that left those queues for a verifier
    placed_tokens: float = 0.0
    running: float = 0.0  # sessions on verifiers at the end of the interval
    kv_tokens: float = 0.0  # that they hold
    waiting: float = 0.0  # requests that wait for room on a verifier at the end of the interval
    throttled: float = 0.0  # those that wait for a concurrency slot of their router or tenant

    @property
    def prefill_tokens(self) -> float:
        return max(0.0, self.step_tokens - self.rounds - self.verified_tokens)

    @property
    def concurrency(self) -> float:
        return self.running + self.waiting

    def has_concurrency(self, expected: float) -> bool:
        """Whether requests are running, and about that many are in flight."""
        return self.running > 0 and abs(self.concurrency - expected) < CONCURRENCY_TOLERANCE * expected


@dataclass(frozen=True, slots=True)
class VerifierReport:
    """What the verifiers say about themselves, on average. A value is empty or 0 if none of them reports it."""

    step_ms: tuple[tuple[int, float], ...] = ()  # by ascending rows
    step_tokens: int = 0
    max_sessions: int = 0
    kv_tokens: int = 0  # the capacity


@dataclass(frozen=True, slots=True)
class PoolSize:
    desired: int
    ready: int


@dataclass(frozen=True, slots=True)
class Observation:
    now: float  # seconds
    pools: Mapping[Side, PoolSize]
    activity: Activity | None  # None if metrics are missing
    report: VerifierReport = VerifierReport()

    def utilisation(self, side: Side) -> float:
        """Return the fraction of the interval that a pool's ready workers spent computing."""
        activity = self.activity or Activity()
        busy_s = activity.step_s if side is Side.VERIFIER else activity.draft_s
        return ratio(busy_s, activity.duration_s * self.pools[side].ready)


def ratio(numerator: float, denominator: float) -> float:
    return numerator / denominator if denominator else 0.0


def validate_metrics(activity: Activity, num_verifiers: int, profile: Profile) -> str:
    """Return why the metrics are implausible, or "". Routers and workers count separately, so they check each other."""
    for field in fields(activity):
        if not 0 <= (value := getattr(activity, field.name)) < math.inf:
            return f"{field.name} is {value}"
    nominal = Profile()  # a profile with far too low limits must not hide an overload
    # Tokens that one side has counted and the other has not yet:
    slack = 4 * num_verifiers * max(profile.step_tokens, nominal.step_tokens)
    max_step_s = MAX_UTILISATION * activity.duration_s * max(1, num_verifiers)
    max_running = 16 * max(1, num_verifiers) * max(profile.max_sessions, nominal.max_sessions)
    violations = {
        "the interval has zero length": not activity.duration_s,
        "more draft tokens were accepted than evaluated": activity.accepted_tokens > activity.evaluated_tokens,
        "verifier busy time exceeds the elapsed time": activity.step_s > max_step_s,
        "more tokens were output than computed": activity.output_tokens > 2 * activity.step_tokens + slack,
        "more requests started than tokens were output": activity.started > activity.output_tokens + slack,
        "running sessions exceed the verifiers' capacity": activity.running > max_running,
    }
    return next((message for message, violated in violations.items() if violated), "")
