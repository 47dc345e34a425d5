"""Cluster observations, their plausibility check, and the load forecast derived from them."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace

from paceline.scaling.planning.arrivals import ArrivalForecast, Interval
from paceline.scaling.planning.settings import Goals, PerfModel, Profile
from paceline.scaling.planning.state import PlannerState
from paceline.types.moving_average import Ema
from paceline.types.workers import Side

TOTALS_WINDOW_S = 120.0  # at the provisioned rate, of the totals that give the mean request
BACKLOG_WINDOW_S = 60.0  # of the arrivals that may still be queued
ACCEPTANCE_PRIOR_TOKENS = 100  # an interval with fewer evaluated draft tokens moves the acceptance rate little
HELD_BURST_SHARE = 0.85  # a burst needs less headroom if routers hold the excess, which then delays no other request
MAX_UTILISATION = 1.5  # above 1 because a step is counted in the interval in which it ends
_REQUEST_FIELDS = (
    "started",
    "finished",
    "prompt_tokens",
    "output_tokens",
    "rounds",
    "verified_tokens",
    "step_tokens",
    "offered",
    "offered_tokens",
    "placed",
    "placed_tokens",
)


@dataclass(slots=True)
class Activity:
    """Totals of all routers and workers over one interval."""

    duration_s: float = 0.0
    arrived: float = 0.0  # requests, including rejected ones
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
    waiting: float = 0.0  # requests awaiting admission at the end of the interval


@dataclass(frozen=True, slots=True)
class PoolSize:
    desired: int
    ready: int


@dataclass(frozen=True, slots=True)
class Observation:
    now: float  # seconds
    pools: Mapping[Side, PoolSize]
    activity: Activity | None  # None if metrics are missing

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
    slack = 4 * num_verifiers * profile.step_tokens  # tokens that one side has counted and the other has not yet
    max_step_s = MAX_UTILISATION * activity.duration_s * max(1, num_verifiers)
    max_running = 16 * max(1, num_verifiers) * profile.max_sessions
    violations = {
        "the interval has zero length": not activity.duration_s,
        "more draft tokens were accepted than evaluated": activity.accepted_tokens > activity.evaluated_tokens,
        "verifier busy time exceeds the elapsed time": activity.step_s > max_step_s,
        "more tokens were output than computed": activity.output_tokens > 2 * activity.step_tokens + slack,
        "more requests started than tokens were output": activity.started > activity.output_tokens + slack,
        "running sessions exceed the verifiers' capacity": activity.running > max_running,
    }
    return next((message for message, violated in violations.items() if violated), "")


@dataclass(frozen=True, slots=True)
class Demand:
    """The arrival rate and the mean token counts of a request."""

    requests_per_s: float
    prefill_tokens: float  # prompt tokens that miss the prefix cache
    output_tokens: float
    context_tokens: float  # averaged over its decode phase


class Forecast:
    """Tracks demand and performance. Demand is based on arrivals, because throughput understates it under overload."""

    def __init__(self, profile: Profile, goals: Goals) -> None:
        self._profile = profile
        self._goals = goals
        self._acceptance: float | None = None  # of a draft token whose predecessors were accepted
        self._arrivals = ArrivalForecast(goals)
        self._start_s = goals.verifiers.start_s
        self._burst_rate = 0.0
        self._backlog = self._recent_arrivals = 0.0  # requests
        self._totals = dict.fromkeys(_REQUEST_FIELDS, 0.0)
        self._step_slowdown = Ema()
        self._draft_slowdown = Ema()

    @property
    def is_burst_reserve(self) -> bool:
        """Whether the demand comes from earlier bursts rather than from the current load."""
        return self._burst_rate > self._current_rate()

    @property
    def burst_reserve_s(self) -> float:
        """The longest that the reserve lasts, unless there is another burst."""
        return self._arrivals.remembered_for_s(self._current_rate())

    @property
    def is_burst_start(self) -> bool:
        return self._arrivals.is_burst_start

    def add(self, activity: Activity, start_s: float) -> None:
        """Record an interval that has passed ``validate_metrics``. ``start_s`` is the verifiers' start-up time."""
        self._start_s = start_s
        self._arrivals.add(activity.arrived, activity.duration_s, start_s)
        self._burst_rate = self._arrivals.burst_rate() * (HELD_BURST_SHARE if self._totals["offered"] >= 1 else 1)
        # The few requests between bursts must not displace what is known about those in the bursts.
        provisioned = max(self._burst_rate, self._arrivals.current_rate) * activity.duration_s
        kept = math.exp(-activity.duration_s / TOTALS_WINDOW_S * min(1.0, ratio(activity.arrived, provisioned)))
        if activity.output_tokens:
            self._totals = {name: kept * total + getattr(activity, name) for name, total in self._totals.items()}
        if evaluated := activity.evaluated_tokens:
            acceptance = activity.accepted_tokens / evaluated
            previous = self._profile.acceptance[0] if self._acceptance is None else self._acceptance
            self._acceptance = (
                previous + (acceptance - previous) * evaluated / (evaluated + ACCEPTANCE_PRIOR_TOKENS) / 2
            )
        # A gauge may keep counting aborted requests, so the backlog is capped at the number of recent arrivals.
        self._recent_arrivals *= math.exp(-activity.duration_s / BACKLOG_WINDOW_S)
        self._recent_arrivals += activity.arrived
        # Most of the backlog waits inside verifiers, where it counts as running. Little's law gives its size.
        excess_ttft_s = ratio(activity.ttft_sum_s, activity.started) - self._goals.ttft_ms / 2e3
        self._backlog = min(max(activity.waiting, self._arrivals.current_rate * excess_ttft_s), self._recent_arrivals)
        self._update_slowdowns(activity)

    def save(self, unix_time: float, saved_gpu_hours: float) -> PlannerState:
        history = tuple((round(age), round(requests), round(rate, 3)) for age, requests, rate in self._arrivals.history)
        return PlannerState(
            time=unix_time,
            saved_gpu_hours=saved_gpu_hours,
            history=history,
            totals=self._totals,
            acceptance=self._acceptance,
        )

    def restore(self, state: PlannerState, unix_time: float) -> None:
        self._arrivals.history = [Interval(*interval) for interval in state.history]
        self._arrivals.advance(max(0.0, unix_time - state.time))
        if self._arrivals.history:  # otherwise the state is too old to describe today's traffic
            self._totals = {name: state.totals.get(name, 0.0) for name in self._totals}
            self._acceptance = state.acceptance

    def _update_slowdowns(self, activity: Activity) -> None:
        nominal = PerfModel(self._profile)
        if activity.steps and activity.step_s:
            context_tokens = self.demand().context_tokens * activity.rounds / activity.steps
            step_s = nominal.step_s(activity.step_tokens / activity.steps, context_tokens)
            self._step_slowdown.add(activity.step_s / activity.steps / step_s)
        # The time of drafting ahead is an estimate, which says nothing about the speed of a run.
        if activity.draft_runs and not activity.ahead_hits and activity.verified_tokens >= activity.rounds > 0:
            sessions_per_run = activity.rounds / activity.draft_runs
            run_s = nominal.draft_s(activity.verified_tokens / activity.rounds, sessions_per_run)
            self._draft_slowdown.add(ratio(activity.draft_s / activity.draft_runs, run_s))

    def _current_rate(self) -> float:
        """Return the forecast rate, plus what clears the backlog within one start-up time."""
        rate = self._arrivals.current_rate
        return rate + min(rate, self._backlog / self._start_s)

    def demand(self) -> Demand:
        totals = Activity(**self._totals)
        prefill = ratio(max(0.0, totals.step_tokens - totals.rounds - totals.verified_tokens), totals.started)
        if totals.placed:  # an overloaded router starts the short prompts, but the pool must be sized for all
            prefill += max(0.0, ratio(totals.offered_tokens, totals.offered) - totals.placed_tokens / totals.placed)
        output = ratio(2 * totals.output_tokens, totals.started + totals.finished)
        context = max(prefill, ratio(totals.prompt_tokens, totals.finished)) + output / 2
        return Demand(max(self._burst_rate, self._current_rate()), prefill, output, context)

    def current_demand(self) -> Demand:
        """Return the demand without the reserve. A burst whose requests still wait is not over, even if none arrive."""
        demand = self.demand()
        rate = self._arrivals.current_rate + self._backlog / self._start_s
        return replace(demand, requests_per_s=min(rate, demand.requests_per_s))

    def perf_model(self) -> PerfModel:
        """Return the profile, corrected by the measured speed and acceptance rate."""
        # The measured rate is that of verified tokens, so it already includes the gain from scheduling.
        measured = {"acceptance": (self._acceptance,), "confidence_spread": 0.0}
        profile = self._profile.model_copy(update={} if self._acceptance is None else measured)
        return PerfModel(profile, self._step_slowdown.get(1.0), self._draft_slowdown.get(1.0))
