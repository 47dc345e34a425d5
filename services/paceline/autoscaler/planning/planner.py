"""The scaling loop: observe → forecast (``signals``) → recommend (``policies``) → correct (``overload``) → constrain.

The caller may or may not apply a decision; the next observation shows which. A decision changes at most one pool, and
scale-ups come first. When a recommendation is held back, the decision gives the reason and the maximum delay:

    reason          condition                                      ends after
    no_metrics      metrics are missing                            metrics_timeout_s; then the fallback sizes apply
    implausible     metrics contradict each other                  the same
    cooldown        the pool was resized recently                  cooldown_s
    settling        a larger size was recommended recently,        scale_down_window_s
                    or there is no history yet
    in_flight       the change relies on workers still starting    twice their longest start-up time
    unschedulable   requested workers never became ready           the same; then one more is requested
    budget          the GPU budget does not cover the change       one interval; it is checked again each time
    limit           the load needs more than a pool's maximum      the load falls
    reserve         workers are kept for a burst                   burst_window_s and scale_down_window_s

Starting workers count as capacity. If load falls, they are cancelled without waiting for the scale-down window. Workers
that existed at the first observation always get the whole window, even if they are not ready.
Unschedulable draft workers stay requested, but the plan assumes their absence and adds verifiers to compensate.
"""

import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, replace

from paceline.autoscaler.planning.arrivals import FIRST_BURST_WAIT
from paceline.autoscaler.planning.decision import POOL_NAMES, Decision, Reason, count_workers
from paceline.autoscaler.planning.observation import Activity, Observation, PoolSize, ratio, validate_metrics
from paceline.autoscaler.planning.overload import Overload
from paceline.autoscaler.planning.performance import Performance
from paceline.autoscaler.planning.policies import POLICIES, PolicyInput, Recommendation
from paceline.autoscaler.planning.settings import Goals, PoolLimits, Profile
from paceline.autoscaler.planning.signals import Demand, Forecast
from paceline.autoscaler.planning.start_time import StartTime
from paceline.autoscaler.planning.state import PlannerState
from paceline.common.types.workers import Side

MAX_GROWTH_FACTOR = 4  # per decision; bounds the cost of a metric that is wrong but plausible
URGENT_GROWTH_FACTOR = 1.1  # a scale-up by this factor, and by at least two workers, skips the cooldown
FIRST_START_PATIENCE_S = 900.0  # for verifiers whose start-up time is unknown; they may be downloading their model
MAX_SAVED_HOURS = 12  # of unused GPU budget
MAX_NEEDED = 4096  # workers of a pool; bounds the search that ignores the pools' limits


@dataclass(slots=True)
class _Pool:
    limits: PoolLimits
    start_time: StartTime
    size: PoolSize
    recommended: deque[tuple[float, int]]  # times and sizes within the scale-down window
    established: int  # the workers that have been ready or were inherited; the others are still starting
    changed_at: float = -math.inf
    ready_deadline: float = math.inf  # for missing workers; infinite while none is missing

    def update(self, size: PoolSize, now: float, previous_time: float) -> None:
        self.start_time.update(self.size, size, previous_time, now)
        if size.desired != self.size.desired:
            self.changed_at = previous_time
        if size.ready >= size.desired:
            self.ready_deadline = math.inf
        elif not size.ready and self.size.ready:  # losing all workers at once is an outage, not a pod being replaced
            self.ready_deadline = now
        elif self.ready_deadline == math.inf or size.ready > self.size.ready:
            self.ready_deadline = now + self.start_time.patience_s
        self.established = min(size.desired, max(self.established, size.ready))
        self.size = size

    @property
    def gpus(self) -> float:
        return self.size.desired * self.limits.gpus

    def max_recommended(self, since: float) -> int:
        return max(size for time, size in self.recommended if time >= since)


class Planner:
    """Without ``scales_drafts``, the draft pool is taken as it is and only the verifiers are sized."""

    def __init__(self, profile: Profile, goals: Goals, *, scales_drafts: bool = True) -> None:
        self._sides = list(Side) if scales_drafts else [Side.VERIFIER]
        self._goals = goals
        self._forecast = Forecast(goals)
        self._performance = Performance(profile)
        self._overload = Overload(goals)
        is_known = "start_s" in goals.verifiers.model_fields_set
        self._start_times = {
            Side.VERIFIER: StartTime(goals.verifiers.start_s, 0.0 if is_known else FIRST_START_PATIENCE_S),
            Side.DRAFT: StartTime(goals.drafts.start_s),
        }
        self._pools: dict[Side, _Pool] = {}
        self._now = self._metrics_valid_at = self._drafts_ready_at = 0.0
        self._saved_gpu_hours = 0.0
        self._restored = False
        self._inherited: Mapping[Side, PoolSize] = {}  # at the first observation
        self._inherited_reserve_until = -math.inf

    @property
    def profile(self) -> Profile:
        """The given profile, completed by what the verifiers report."""
        return self._performance.profile

    def save(self, unix_time: float) -> PlannerState | None:
        """Return the state that a restart needs, or None before the first observation."""
        if not self._pools:
            return None
        start_times_s = {side.value: tuple(start.samples_s) for side, start in self._start_times.items()}
        measured = {
            "start_times_s": start_times_s,
            "acceptance": self._performance.acceptance,
            "verifier_capacity": self._overload.capacity,
        }
        return self._forecast.save(unix_time, self._saved_gpu_hours).model_copy(update=measured)

    def restore(self, state: PlannerState, unix_time: float) -> None:
        """Continue from another planner's state. Call this before ``decide``."""
        if self._forecast.restore(state, unix_time):
            self._performance.acceptance = state.acceptance
            self._overload.capacity = state.verifier_capacity
        self._saved_gpu_hours = state.saved_gpu_hours
        for side, start_time in self._start_times.items():
            start_time.samples_s.extend(state.start_times_s.get(side.value, ()))
        self._restored = True

    def decide(self, observation: Observation) -> Decision:
        """Make the next decision. Call this about every ``interval_s``."""
        decision = self._decide(observation)
        return replace(decision, sizes={side: pool.size.desired for side, pool in self._pools.items()})

    def _decide(self, observation: Observation) -> Decision:
        is_first = not self._pools  # an activity is the difference between two readings
        previously_ready = self._pools[Side.VERIFIER].size.ready if self._pools else 0
        num_verifiers = max(previously_ready, observation.pools[Side.VERIFIER].ready)
        had_draft_workers = self._drafts_ready_at == self._now
        self._observe(observation)
        self._performance.add_report(observation.report, self._forecast.kv_tokens_per_session)
        activity = observation.activity
        if activity is None:
            message = "measuring the load" if is_first else "metrics are missing"
            return self._decide_without_metrics(Reason.NO_METRICS, message)
        if problem := validate_metrics(activity, num_verifiers, self.profile):
            return self._decide_without_metrics(Reason.IMPLAUSIBLE, problem)
        self._metrics_valid_at = observation.now
        start_time = self._start_times[Side.VERIFIER]
        self._forecast.add(activity, start_time.typical_s)
        demand = self._forecast.demand()
        has_draft_workers = had_draft_workers and observation.pools[Side.DRAFT].ready > 0
        self._performance.add(activity, demand.context_tokens, has_draft_workers=has_draft_workers)
        self._overload.add(observation, self._performance.model(), demand)
        forecast = self._recommend(observation, demand)
        self._overload.learn(forecast, demand)
        recommended = self._keep_inherited_reserve(self._overload.correct(forecast, demand), observation)
        decision = self._constrain(recommended.sizes)
        decision = replace(decision, needed=self._needed(observation, forecast))
        decision = self._explain(decision, recommended, observation)
        reserve = "provisioning for recent bursts" if self._forecast.is_burst_reserve else ""
        start = f"verifiers start in {start_time.typical_s:.0f} s" if start_time.samples_s else ""
        evidence = reserve, recommended.message, _describe(observation, activity), start
        return replace(decision, evidence="; ".join(filter(None, evidence)))

    def _observe(self, observation: Observation) -> None:
        now = observation.now
        if not self._pools:
            self._now = self._metrics_valid_at = self._drafts_ready_at = now
            self._inherited = observation.pools
            for side in self._sides:
                size = observation.pools[side]
                history = deque([(now, size.desired)])
                self._pools[side] = _Pool(
                    self._goals.limits(side), self._start_times[side], size, history, size.desired
                )
            if not self._restored:  # pools that already exceed the budget may run for an hour before they are cut
                self._saved_gpu_hours = max(0.0, -self._spare_gpus())
            if not self._restored and self._goals.burst_quantile and self._goals.policy == "joint":
                self._inherited_reserve_until = now + FIRST_BURST_WAIT * self._goals.burst_window_s
        if self._goals.gpu_hours_per_day is not None:
            hourly = self._goals.gpu_hours_per_day / 24
            unused = (hourly - self._gpus()) * (now - self._now) / 3600
            self._saved_gpu_hours = min(MAX_SAVED_HOURS * hourly, self._saved_gpu_hours + unused)
        for side, pool in self._pools.items():
            pool.update(observation.pools[side], now, self._now)
        if observation.pools[Side.DRAFT].ready:
            self._drafts_ready_at = now
        self._now = now

    def _gpus(self) -> float:
        return sum(pool.gpus for pool in self._pools.values())

    def _decide_without_metrics(self, reason: Reason, message: str) -> Decision:
        for pool in self._pools.values():  # a gap in the metrics must not justify a later scale-down
            pool.recommended = deque([(self._now, pool.size.desired)])
        remaining_s = self._metrics_valid_at + self._goals.metrics_timeout_s - self._now
        if remaining_s > 0:
            return Decision(reason, message, hold_s=remaining_s)
        message = f"{message}; no valid metrics for {self._now - self._metrics_valid_at:.0f} s"
        for side, pool in self._pools.items():
            fallback = min(max(pool.limits.fallback, pool.limits.min), pool.limits.max)
            if pool.size.desired < fallback:
                return Decision(Reason.FALLBACK, message, (side, fallback))
        return Decision(Reason.FALLBACK, f"{message}; both pools have at least their fallback size")

    def _recommend(self, observation: Observation, demand: Demand) -> Recommendation:
        perf = self._performance.model()

        def recommend(min_drafts: int, max_drafts: int) -> Recommendation:
            inputs = PolicyInput(observation, demand, perf, min_drafts, max_drafts, self._goals.verifiers.max)
            return POLICIES[self._goals.policy](inputs, self._goals)

        ready = observation.pools[Side.DRAFT].ready
        if (drafts := self._pools.get(Side.DRAFT)) is None:
            return recommend(ready, ready)
        ideal = recommend(drafts.limits.min, drafts.limits.max)
        if drafts.ready_deadline > observation.now:
            return ideal
        degraded = recommend(drafts.limits.min, ready)
        return replace(degraded, drafts=ideal.drafts, message=f"draft workers are unavailable; {degraded.message}")

    def _needed(self, observation: Observation, forecast: Recommendation) -> dict[Side, int]:
        """Return the sizes that the current load needs. They exceed the limits only if no sizes within them will do."""
        demand = self._forecast.current_demand()
        needed = self._recommend(observation, demand) if self._forecast.is_burst_reserve else forecast
        misses_targets = needed.misses_targets
        if misses_targets:
            max_drafts = MAX_NEEDED if self._max_drafts(observation) else 0  # speculation may be off on purpose
            perf = self._performance.model()
            inputs = PolicyInput(observation, demand, perf, 0, max_drafts, MAX_NEEDED, max_draft_growth=MAX_NEEDED)
            needed = POLICIES[self._goals.policy](inputs, self._goals)
        sizes = self._overload.correct(needed, demand).sizes
        return sizes if misses_targets or Side.DRAFT in self._pools else {Side.VERIFIER: sizes[Side.VERIFIER]}

    def _max_drafts(self, observation: Observation) -> int:
        return self._goals.drafts.max if Side.DRAFT in self._pools else observation.pools[Side.DRAFT].ready

    def _explain(self, decision: Decision, recommended: Recommendation, observation: Observation) -> Decision:
        """Name the limit, obstacle or reserve that keeps the pools from following the load. This changes no size."""
        needed = decision.needed
        maxima = {Side.VERIFIER: self._goals.verifiers.max, Side.DRAFT: self._max_drafts(observation)}
        excess = {side: size for side, size in needed.items() if size > maxima[side]}
        if excess and decision.reason in {Reason.STEADY, Reason.SETTLING, Reason.IN_FLIGHT}:
            limits = " and ".join(str(maxima[side]) for side in excess)
            message = f"the load needs {count_workers(excess)}, but the maximum is {limits}"
            return Decision(Reason.LIMIT, message, needed=needed)
        if decision.reason is Reason.BUDGET:
            scaled = {side: needed[side] for side in self._pools}
            return replace(decision, message=f"{decision.message}; the load needs {count_workers(scaled)}")
        if decision.reason is Reason.STEADY and (obstacle := self._overload.obstacle):
            return replace(obstacle, message=f"more verifiers would not help: {obstacle.message}", needed=needed)
        verifiers = max(needed[Side.VERIFIER], self._goals.verifiers.min)
        has_reserve = verifiers < min(recommended.verifiers, self._goals.verifiers.max)
        if has_reserve and decision.reason is Reason.STEADY:
            reserve_s = max(self._forecast.burst_reserve_s, self._inherited_reserve_s(observation, verifiers))
            message = f"in case of a burst; the load needs {verifiers}"
            return Decision(Reason.RESERVE, message, hold_s=reserve_s + self._goals.scale_down_window_s, needed=needed)
        load = f"{self._forecast.demand().requests_per_s:.1f} requests/s are expected"
        return replace(decision, message=decision.message or recommended.cause or load)

    def _inherited_verifiers(self, observation: Observation) -> int:
        return min(self._inherited[Side.VERIFIER].desired, observation.pools[Side.VERIFIER].desired)

    def _inherited_reserve_s(self, observation: Observation, needed_verifiers: int) -> float:
        """A new autoscaler has seen no burst yet. Pools that are far too large for the load were sized for one."""
        is_oversized = 2 * needed_verifiers <= self._inherited_verifiers(observation)
        return max(0.0, self._inherited_reserve_until - self._now) if is_oversized else 0.0

    def _keep_inherited_reserve(self, needed: Recommendation, observation: Observation) -> Recommendation:
        if not (remaining_s := self._inherited_reserve_s(observation, needed.verifiers)):
            return needed
        drafts = max(needed.drafts, self._inherited[Side.DRAFT].desired)
        message = f"keeping the initial pools for {remaining_s:.0f} s more, in case of a burst; {needed.message}"
        return Recommendation(self._inherited_verifiers(observation), drafts, message)

    def _constrain(self, recommended: Mapping[Side, int]) -> Decision:
        """Return the first change that is allowed, or else the first hold. The order is up, down, budget cut."""
        scale_ups, scale_downs = [], []
        probe_due = self._now >= self._drafts_ready_at + self._goals.probe_s
        for side, pool in self._pools.items():
            probe = side is Side.DRAFT and not recommended[side] and probe_due
            size = min(max(recommended[side], pool.limits.min, int(probe)), pool.limits.max)
            pool.recommended.append((self._now, size))
            while pool.recommended[0][0] < self._now - self._goals.scale_down_window_s:
                pool.recommended.popleft()
            if size > pool.size.desired:
                scale_ups.append(self._scale_up(side, size, Reason.PROBE if probe else Reason.LOAD))
            elif size < pool.size.desired:
                scale_downs.append(self._scale_down(side))
        candidates = map(self._apply_cooldown, filter(None, (*scale_ups, *scale_downs, self._budget_cut())))
        return min(candidates, key=lambda decision: decision.change is None, default=Decision(Reason.STEADY, ""))

    def _apply_cooldown(self, decision: Decision) -> Decision:
        if decision.change is None:
            return decision
        side, size = decision.change
        remaining_s = self._pools[side].changed_at + self._goals.cooldown_s - self._now
        desired = self._pools[side].size.desired
        urgent_size = desired + 1 if self._forecast.is_burst_start else max(URGENT_GROWTH_FACTOR * desired, desired + 2)
        if remaining_s <= 0 or size >= urgent_size:
            return decision
        return Decision(Reason.COOLDOWN, f"waiting to scale {POOL_NAMES[side]} to {size}", hold_s=remaining_s)

    def _scale_up(self, side: Side, size: int, reason: Reason) -> Decision:
        pool = self._pools[side]
        desired = pool.size.desired
        if pool.ready_deadline <= self._now:
            remaining_s = max(pool.ready_deadline, pool.changed_at) + pool.start_time.patience_s - self._now
            if remaining_s > 0:
                message = f"only {pool.size.ready} of {desired} {POOL_NAMES[side]} became ready"
                return Decision(Reason.UNSCHEDULABLE, message, hold_s=remaining_s)
            size = desired + 1
        affordable = desired + self._spare_gpus() / pool.limits.gpus
        size = max(pool.limits.min, int(min(size, MAX_GROWTH_FACTOR * max(1, desired), affordable)))
        if size <= desired:
            message = f"the GPU budget allows no more ({self._saved_gpu_hours:.2f} GPU-hours saved)"
            return Decision(Reason.BUDGET, message, hold_s=self._goals.interval_s)
        return Decision(reason, "testing whether speculation pays off" if reason is Reason.PROBE else "", (side, size))

    def _scale_down(self, side: Side) -> Decision:
        pool = self._pools[side]
        goals = self._goals
        now = self._now
        stabilised = pool.max_recommended(now - goals.scale_down_window_s)
        size = min(stabilised, max(pool.max_recommended(now - goals.cooldown_s), pool.established))
        if size >= pool.size.desired:
            last_needed_at = max(time for time, needed in pool.recommended if needed >= pool.size.desired)
            hold_s = last_needed_at + goals.scale_down_window_s + goals.interval_s - now
            return Decision(Reason.SETTLING, f"waiting to scale {POOL_NAMES[side]} down", hold_s=hold_s)
        for other_side, other in self._pools.items():
            if other_side is not side and size < pool.size.ready and now < other.ready_deadline < math.inf:
                message = f"{POOL_NAMES[other_side]} are still starting"
                return Decision(Reason.IN_FLIGHT, message, hold_s=other.ready_deadline - now)
        return Decision(Reason.LOAD, "", (side, size))

    def _spare_gpus(self) -> float:
        """Return how many additional GPUs the budget would cover for one hour."""
        daily = self._goals.gpu_hours_per_day
        return math.inf if daily is None else daily / 24 + self._saved_gpu_hours - self._gpus()

    def _budget_cut(self) -> Decision | None:
        """Once savings are exhausted, shrink the more expensive pool by the GPUs that the budget does not cover."""
        if self._saved_gpu_hours >= 0 or (excess_gpus := self._saved_gpu_hours - self._spare_gpus()) <= 1e-9:
            return None
        for side, pool in sorted(self._pools.items(), key=lambda item: -item[1].gpus):
            affordable = pool.size.desired - math.ceil(excess_gpus / pool.limits.gpus)
            size = max(pool.limits.min, int(side is Side.VERIFIER), affordable)
            if size < pool.size.desired:
                return Decision(Reason.BUDGET, "the GPU budget is exhausted", (side, size))
        return None


def _describe(observation: Observation, activity: Activity) -> str:
    ttft_ms = 1e3 * ratio(activity.ttft_sum_s, activity.started)
    itl_ms = 1e3 * ratio(activity.itl_sum_s, activity.output_tokens)
    evaluated = activity.evaluated_tokens
    acceptance = f"{activity.accepted_tokens / evaluated:.2f}" if evaluated else "unknown"
    idle = ", ".join(f"{POOL_NAMES[side]} {max(0.0, 1 - observation.utilisation(side)):.0%} idle" for side in Side)
    latencies = f"TTFT {ttft_ms:.0f} ms, ITL {itl_ms:.0f} ms"
    return f"observed {latencies}, acceptance {acceptance}, {activity.waiting:.0f} waiting, {idle}"
