"""Finds an overload from its symptoms, so that the verifier pool grows even if the policy's model is wrong.

A symptom counts if it lasts, and if more verifiers would cure it:

    symptom                            cured by more verifiers        otherwise
    requests wait or are refused       they wait for busy verifiers   ``throttled``: by a tenant's or a router's limit
    the ITL or TTFT target is missed   batching or queueing adds it   ``unreachable``: a lone request would miss it too

An overload also shows what one verifier can serve. If the policy expected more, that capacity sets a floor for the
pool, which follows the load. Without it, the policy would shrink the pool back into the overload.

Clients that each wait for their last response send faster after every scale-up, so following their rate would run to
the maximum. While the number of requests in flight stays as it was at the last scale-up, only symptoms add workers.
"""

import math
from collections import deque
from dataclasses import dataclass, replace
from statistics import fmean

from paceline.autoscaler.planning.decision import Decision, Reason
from paceline.autoscaler.planning.observation import Activity, Observation, ratio
from paceline.autoscaler.planning.policies import MIN_TTFT_OVER_IDLE, Recommendation, reachable_itl_s
from paceline.autoscaler.planning.settings import Goals, PerfModel
from paceline.autoscaler.planning.signals import Demand
from paceline.common.types.workers import Side

LASTING_S = 12.0  # and at least two intervals
MIN_UTILISATION = 0.5  # verifiers that are less busy are waiting for something else
MIN_PREFILL_LOAD = 0.6  # of the verifiers' time; from here on, prefills queue inside them
FULL_SHARE = 0.9  # of the verifiers' sessions
DRAIN_S = 30.0  # a queue that will be gone within this time needs no more verifiers
RECENT_S = 40.0  # longer than the routers' default queue timeout
MIN_WAITING = 0.5  # per verifier; fewer requests count only after a recent refusal
MAX_TURNOVER_S = 300.0
# A standing queue may be only an old backlog, so it adds at most half of the pool, or this many.
MAX_ADDED_VERIFIERS = 3
PREFILL_TOKEN_WEIGHT = 0.2  # relative to an output token; it matters only if the mix of requests changes
CAPACITY_DOUBLING_S = 12 * 3600.0  # the cause of a low capacity may pass, so the floor sinks slowly


@dataclass(frozen=True, slots=True)
class _Sample:
    """The findings of one interval."""

    activity: Activity
    symptom: str  # one that more verifiers would cure; empty if there is none
    obstacle: Decision | None  # one that they would not
    turned_away: float  # requests that left without a verifier, for want of one
    crowding: float  # the verifiers' sessions, relative to those that would meet the ITL target; at least 1
    tokens_per_s: float  # that one verifier would serve at the ITL target


class Overload:
    def __init__(self, goals: Goals) -> None:
        self.capacity: float | None = None  # weighted tokens per second of one verifier, if the policy overestimates it
        self._goals = goals
        self._samples: deque[_Sample] = deque()  # those of the last ``LASTING_S``, at the present pool size
        self._previous = Activity()
        self._ready = self._desired = self._desired_drafts = 0
        self._has_fixed_clients = False
        self._unbalanced_until = self._same_clients_at = self._turned_away_at = -math.inf
        self._concurrency_at_growth = 0.0

    def add(self, observation: Observation, perf: PerfModel, demand: Demand) -> None:
        activity = observation.activity
        assert activity is not None
        pool = observation.pools[Side.VERIFIER]
        if pool.desired > self._desired:
            self._concurrency_at_growth = self._previous.concurrency or activity.concurrency
        if pool.ready > self._ready > 0:  # running sessions stay on their crowded verifiers until they end
            duration_s = demand.output_tokens * ratio(self._previous.itl_sum_s, self._previous.output_tokens)
            self._unbalanced_until = observation.now + min(duration_s, MAX_TURNOVER_S)
        if pool.ready != self._ready and self._ready:
            self._samples.clear()
        elif pool.ready:
            self._samples.append(self._sample(observation, activity, perf, demand))
        while len(self._samples) > 2 and self._span_s - self._samples[0].activity.duration_s >= LASTING_S:
            self._samples.popleft()
        self._track_clients(activity, observation.now)
        self._desired_drafts = observation.pools[Side.DRAFT].desired
        if self.capacity is not None:
            self.capacity *= 2 ** (activity.duration_s / CAPACITY_DOUBLING_S)
        self._previous, self._ready, self._desired = activity, pool.ready, pool.desired

    def _track_clients(self, activity: Activity, now: float) -> None:
        expected = self._concurrency_at_growth
        is_same = activity.has_concurrency(expected)
        if is_same and self._previous.has_concurrency(expected):
            self._same_clients_at = now
        # When the clients leave, the forecast takes a while to fall.
        is_unchanged = (is_same or activity.concurrency < expected) and now < self._same_clients_at + RECENT_S
        self._has_fixed_clients = is_unchanged and not any(sample.turned_away >= 1 for sample in self._samples)

    def learn(self, policy: Recommendation, demand: Demand) -> None:
        """During an overload, remember the verifiers' capacity, unless the policy has foreseen it."""
        if self._is_overloaded and (capacity := fmean(sample.tokens_per_s for sample in self._samples)):
            is_foreseen = policy.misses_targets or policy.verifiers >= self._verifiers_for(demand, capacity)
            # `threshold` reacts to the queue itself, and forgets it when it is gone.
            self.capacity = None if is_foreseen and self._goals.policy == "joint" else capacity

    def correct(self, policy: Recommendation, demand: Demand) -> Recommendation:
        """Return the policy's recommendation, with another number of verifiers if the observations contradict it."""
        floor = 0 if self.capacity is None else self._verifiers_for(demand, self.capacity)
        cause = f"an overload has shown that this load needs {floor} verifiers"
        relief = 0
        if self._is_overloaded:
            relief = self._relief()
            floor = max(floor, min(relief, self._ready + max(MAX_ADDED_VERIFIERS, self._ready // 2)))
            cause = f"{self._samples[-1].symptom} for {self._span_s:.0f} s"
        if floor > policy.verifiers:
            policy = replace(policy, verifiers=floor, cause=cause)
        if self._has_fixed_clients and policy.verifiers > (limit := max(self._desired, relief)):
            drafts = policy.drafts if relief else min(policy.drafts, max(1, self._desired_drafts))
            message = f"the number of clients has not changed; {policy.message}"
            return Recommendation(limit, drafts, message, cause=cause if relief else "")
        return policy

    @property
    def obstacle(self) -> Decision | None:
        """Why requests keep suffering, if more verifiers would not help them."""
        is_lasting = self._is_window_full and all(sample.obstacle for sample in self._samples)
        return self._samples[-1].obstacle if is_lasting else None

    @property
    def _span_s(self) -> float:
        return sum(sample.activity.duration_s for sample in self._samples)

    @property
    def _is_window_full(self) -> bool:
        return len(self._samples) > 1 and self._span_s >= LASTING_S

    @property
    def _is_overloaded(self) -> bool:
        if not (self._is_window_full and all(sample.symptom for sample in self._samples)):
            return False
        first, *later = self._samples
        waiting = later[-1].activity.waiting
        drained = first.activity.waiting - waiting - sum(sample.turned_away for sample in later)
        return drained * DRAIN_S <= waiting * (self._span_s - first.activity.duration_s)

    def _verifiers_for(self, demand: Demand, capacity: float) -> int:
        tokens_per_s = demand.requests_per_s * (demand.output_tokens + PREFILL_TOKEN_WEIGHT * demand.prefill_tokens)
        return math.ceil(self._goals.headroom * tokens_per_s / capacity)

    def _relief(self) -> int:
        """Return the pool size that has room for the requests that are present throughout the window."""
        factor = min(
            sample.crowding * (1 + (sample.activity.waiting + sample.turned_away) / max(1.0, sample.activity.running))
            for sample in self._samples
        )
        return max(self._ready + 1, math.ceil(self._ready * (1 + self._goals.headroom * (factor - 1))))

    def _sample(self, observation: Observation, activity: Activity, perf: PerfModel, demand: Demand) -> _Sample:
        goals = self._goals
        ready = observation.pools[Side.VERIFIER].ready
        utilisation = min(1.0, observation.utilisation(Side.VERIFIER))
        max_sessions = observation.report.max_sessions or perf.profile.max_sessions
        is_full = activity.running >= FULL_SHARE * ready * max_sessions
        is_bottleneck = is_full or utilisation >= MIN_UTILISATION
        dropped = activity.offered - activity.placed - (activity.waiting - self._previous.waiting)
        turned_away = max(0.0, dropped if activity.offered else 0.0, activity.refused if is_full else 0.0)
        if turned_away >= 1:
            self._turned_away_at = observation.now
        min_waiting = 1.0 if observation.now < self._turned_away_at + RECENT_S else max(1.0, MIN_WAITING * ready)
        is_queueing = activity.waiting + turned_away >= min_waiting

        itl_s = ratio(activity.itl_sum_s, activity.output_tokens)
        # Alone on a verifier, a request would have shorter steps, but spend as much time outside them.
        lone_step_s = perf.step_s(1 + ratio(activity.verified_tokens, activity.rounds), demand.context_tokens)
        steps_per_token = ratio(activity.rounds, activity.output_tokens)
        lone_itl_s = min(itl_s, (1 - utilisation) * itl_s + steps_per_token * lone_step_s)
        target_itl_s = max(goals.itl_ms / 1e3, reachable_itl_s(lone_itl_s, goals))
        crowding = max(1.0, (itl_s - lone_itl_s) / (target_itl_s - lone_itl_s))

        ttft_s = ratio(activity.ttft_sum_s, activity.started)
        prefill_token_s = perf.step_s(perf.profile.step_tokens, 0) / perf.profile.step_tokens
        lone_ttft_s = max(lone_step_s, demand.prefill_tokens * prefill_token_s)
        prefill_load = activity.prefill_tokens * prefill_token_s / activity.duration_s / ready
        has_waited = is_full or self._previous.waiting >= min_waiting or prefill_load >= MIN_PREFILL_LOAD
        is_late = has_waited and ttft_s > max(goals.ttft_ms / 1e3, MIN_TTFT_OVER_IDLE * lone_ttft_s)

        symptoms = {
            "requests have been waiting for verifiers": is_bottleneck and is_queueing,
            "the ITL target has been missed": crowding > 1 and observation.now > self._unbalanced_until,
            "the TTFT target has been missed": is_bottleneck and is_late and activity.throttled < 1,
        }
        obstacles = {
            (Reason.THROTTLED, "requests wait for router.max_sessions or their tenant's max_sessions"): (
                activity.throttled >= 1
            ),
            (Reason.THROTTLED, "a tenant's rate limit, budget or queue limit refuses requests"): (
                activity.refused - turned_away >= 1
            ),
            (
                Reason.THROTTLED,
                "requests wait while verifiers idle; check the routers and draft workers",
            ): (is_queueing and not is_bottleneck),
            (Reason.UNREACHABLE, f"goals.itl_ms is below the {1e3 * lone_itl_s:.0f} ms of a lone request"): (
                1e3 * lone_itl_s > goals.itl_ms
            ),
            (Reason.UNREACHABLE, f"goals.ttft_ms is below the {1e3 * lone_ttft_s:.0f} ms of a lone request"): (
                1e3 * min(ttft_s, lone_ttft_s) > goals.ttft_ms
            ),
        }
        tokens = activity.output_tokens + PREFILL_TOKEN_WEIGHT * activity.prefill_tokens
        return _Sample(
            activity,
            symptom=next((text for text, is_seen in symptoms.items() if is_seen), ""),
            obstacle=next((Decision(*cause) for cause, is_seen in obstacles.items() if is_seen), None),
            turned_away=turned_away,
            crowding=crowding,
            tokens_per_s=tokens / activity.duration_s / ready * max(1.0, itl_s / target_itl_s) / crowding,
        )
