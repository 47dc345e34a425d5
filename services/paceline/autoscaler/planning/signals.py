"""The load forecast, derived from the observations."""

import math
from dataclasses import dataclass, replace

from paceline.autoscaler.planning.arrivals import ArrivalForecast, Interval
from paceline.autoscaler.planning.observation import Activity, ratio
from paceline.autoscaler.planning.settings import Goals
from paceline.autoscaler.planning.state import PlannerState

TOTALS_WINDOW_S = 120.0  # at the provisioned rate, of the totals that give the mean request
BACKLOG_WINDOW_S = 60.0  # of the arrivals that may still be queued
HELD_BURST_SHARE = 0.85  # a burst needs less headroom if routers hold the excess, which then delays no other request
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
    "running",
    "kv_tokens",
)


@dataclass(frozen=True, slots=True)
class Demand:
    """The arrival rate and the mean token counts of a request."""

    requests_per_s: float
    prefill_tokens: float  # prompt tokens that miss the prefix cache
    output_tokens: float
    context_tokens: float  # averaged over its decode phase


class Forecast:
    """Tracks demand, which is based on arrivals, because throughput understates it under overload."""

    def __init__(self, goals: Goals) -> None:
        self._goals = goals
        self._arrivals = ArrivalForecast(goals)
        self._start_s = goals.verifiers.start_s
        self._burst_rate = 0.0
        self._backlog = self._recent_arrivals = self._concurrency = 0.0  # requests
        self._totals = dict.fromkeys(_REQUEST_FIELDS, 0.0)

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

    @property
    def kv_tokens_per_session(self) -> float:
        return ratio(self._totals["kv_tokens"], self._totals["running"])

    def add(self, activity: Activity, start_s: float) -> None:
        """Record an interval that has passed ``validate_metrics``. ``start_s`` is the verifiers' start-up time."""
        self._start_s = start_s
        is_turnover = activity.has_concurrency(self._concurrency)
        self._arrivals.add(activity.arrived, activity.duration_s, start_s, is_turnover=is_turnover)
        self._concurrency = activity.concurrency
        self._burst_rate = self._arrivals.burst_rate() * (HELD_BURST_SHARE if self._totals["offered"] >= 1 else 1)
        # The few requests between bursts must not displace what is known about those in the bursts.
        provisioned = max(self._burst_rate, self._arrivals.current_rate) * activity.duration_s
        kept = math.exp(-activity.duration_s / TOTALS_WINDOW_S * min(1.0, ratio(activity.arrived, provisioned)))
        if activity.output_tokens:
            self._totals = {name: kept * total + getattr(activity, name) for name, total in self._totals.items()}
        # A gauge may keep counting aborted requests, so the backlog is capped at the number of recent arrivals.
        self._recent_arrivals *= math.exp(-activity.duration_s / BACKLOG_WINDOW_S)
        self._recent_arrivals += activity.arrived
        # Most of the backlog waits inside verifiers, where it counts as running. Little's law gives its size.
        excess_ttft_s = ratio(activity.ttft_sum_s, activity.started) - self._goals.ttft_ms / 2e3
        if activity.throttled >= 1:  # the TTFT includes that wait, which is no backlog of the verifiers
            excess_ttft_s = 0.0
        self._backlog = min(max(activity.waiting, self._arrivals.current_rate * excess_ttft_s), self._recent_arrivals)

    def save(self, unix_time: float, saved_gpu_hours: float) -> PlannerState:
        history = tuple((round(age), round(requests), round(rate, 3)) for age, requests, rate in self._arrivals.history)
        return PlannerState(
            time=unix_time, saved_gpu_hours=saved_gpu_hours, history=history, totals=self._totals, acceptance=None
        )

    def restore(self, state: PlannerState, unix_time: float) -> bool:
        """Return whether the state is recent enough to describe today's traffic."""
        self._arrivals.history = [Interval(*interval) for interval in state.history]
        self._arrivals.advance(max(0.0, unix_time - state.time))
        if self._arrivals.history:
            self._totals = {name: state.totals.get(name, 0.0) for name in self._totals}
        return bool(self._arrivals.history)

    def _current_rate(self) -> float:
        """Return the forecast rate, plus what clears the backlog within one start-up time."""
        rate = self._arrivals.current_rate
        return rate + min(rate, self._backlog / self._start_s)

    def demand(self) -> Demand:
        totals = Activity(**self._totals)
        prefill = ratio(totals.prefill_tokens, totals.started)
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
