"""Models of commonly used autoscalers, as scalers for the simulator."""

import math
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field

from paceline.autoscaler.capacity_simulator.simulation import Scaler
from paceline.autoscaler.planning.decision import Decision, Reason
from paceline.autoscaler.planning.observation import Observation, ratio
from paceline.common.types.workers import Side

MAX_WORKERS = 32  # per pool
HPA_TOLERANCE = 0.1
HPA_SCALE_DOWN_WINDOW_S = 300
CONTEXT_TOKENS = 8192
CHART_MAX_WORKERS = 8
CHART_SESSIONS = {Side.VERIFIER: 20, Side.DRAFT: 192}  # the chart's targets for `hpa` and `keda`


@dataclass
class Hpa:
    """Kubernetes' HorizontalPodAutoscaler for one pool, with an average-value target and the default behaviour.

    It scales up by at most 4 pods or a factor of two, whichever is more, and down to the largest recommendation of the
    last five minutes. See kubernetes.io/docs/tasks/run-application/horizontal-pod-autoscale.
    """

    side: Side
    target: float  # metric value per worker
    max_workers: int = MAX_WORKERS
    recommendations: deque[tuple[float, int]] = field(default_factory=deque)  # times and sizes

    def decide(self, observation: Observation, metric_total: float) -> Decision:
        pool = observation.pools[self.side]
        hold = not pool.ready or abs(metric_total / self.target / pool.desired - 1) <= HPA_TOLERANCE
        wanted = pool.desired if hold else min(self.max_workers, max(1, math.ceil(metric_total / self.target)))
        self.recommendations.append((observation.now, wanted if self.recommendations else max(wanted, pool.desired)))
        while self.recommendations[0][0] < observation.now - HPA_SCALE_DOWN_WINDOW_S:
            self.recommendations.popleft()
        min_size = min(pool.desired, max(size for _, size in self.recommendations))
        max_size = max(pool.desired + 4, 2 * pool.desired)
        return Decision(Reason.LOAD, "", (self.side, max(min_size, min(wanted, max_size))))


def hpa_scaler(queued_per_verifier: float, draft_utilisation: float) -> Scaler:
    """Scale verifiers by requests without a first token, and draft workers by their busy time."""
    verifiers = Hpa(Side.VERIFIER, queued_per_verifier)
    drafts = Hpa(Side.DRAFT, draft_utilisation)

    def decide(observation: Observation, prefilling: float) -> Iterator[Decision]:
        activity = observation.activity
        assert activity is not None
        yield verifiers.decide(observation, activity.waiting + prefilling)
        yield drafts.decide(observation, activity.draft_s / activity.duration_s)

    return decide


def keda_scaler(requests_per_verifier: float, requests_per_draft_worker: float) -> Scaler:
    """Scale both pools by requests in flight."""
    pools = Hpa(Side.VERIFIER, requests_per_verifier), Hpa(Side.DRAFT, requests_per_draft_worker)

    def decide(observation: Observation, prefilling: float) -> list[Decision]:
        activity = observation.activity
        assert activity is not None
        return [pool.decide(observation, activity.running + activity.waiting) for pool in pools]

    return decide


def chart_scaler() -> Scaler:
    """Scale both pools by the sessions that the workers report, as the chart's `hpa` and `keda` do by default."""
    pools = [Hpa(side, sessions, CHART_MAX_WORKERS) for side, sessions in CHART_SESSIONS.items()]

    def decide(observation: Observation, prefilling: float) -> list[Decision]:
        assert observation.activity is not None
        return [pool.decide(observation, observation.activity.running) for pool in pools]

    return decide


def dynamo_scaler(max_sessions: int) -> Scaler:
    """Add or remove one verifier at a time, by the published latency thresholds of Dynamo's planner."""

    def decide(observation: Observation, prefilling: float) -> Iterator[Decision]:
        pool = observation.pools[Side.VERIFIER]
        activity = observation.activity
        if activity is not None and pool.ready == pool.desired:  # otherwise Dynamo holds: `scaling_in_progress`
            kv_usage = activity.running / pool.ready / max_sessions
            queued_tokens = (activity.waiting + prefilling) * ratio(activity.prompt_tokens, activity.finished)
            queued_contexts = queued_tokens / pool.ready / CONTEXT_TOKENS
            change = 1 if kv_usage > 0.4 or queued_contexts >= 0.1 else -1 if kv_usage < 0.1 else 0
            yield Decision(Reason.LOAD, "", (Side.VERIFIER, min(MAX_WORKERS, max(1, pool.desired + change))))

    return decide
