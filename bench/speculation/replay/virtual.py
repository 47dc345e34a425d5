"""A closed loop of requests on the virtual cluster, whose workers have a device each."""

from dataclasses import dataclass
from itertools import count

from paceline.common.types.params import SamplingParams, SpeculationParams
from paceline.common.types.requests import Committed, Completed, Event
from paceline.evaluation.advisor.step_times import Overheads, StepTimes
from paceline.router.rounds.counters import RoundCounters
from paceline.router.rounds.sessions.session import SessionSpec
from paceline.speculation.processors import AheadMode

from bench.round_simulator.cluster import VirtualCluster
from bench.round_simulator.events import StepClock
from bench.round_simulator.services import FREE_SERVICES, ServiceTimes
from bench.speculation.replay.engine import (
    DRAFT_CURVE,
    KV_TOKENS,
    NETWORK_S,
    TARGET_CURVE,
    Curve,
    draft_engine,
    expected_output,
    prompt_of,
    target_engine,
)
from bench.speculation.replay.recording import Recording
from bench.speculation.replay.workers import replay_draft_worker, replay_verifier

_NETWORK = Overheads(message_s=NETWORK_S / 2)


@dataclass(frozen=True, slots=True)
class LoadResult:
    tokens_per_s: float
    num_differing: int  # committed tokens that are not the recorded ones
    counters: RoundCounters
    calibration_error: float | None


class VirtualLoad:
    """Its requests cycle through the recording."""

    def __init__(
        self,
        recording: Recording,
        speculation: SpeculationParams,
        draft_ahead: AheadMode = "auto",
        *,
        target_curve: Curve | StepTimes = TARGET_CURVE,
        draft_curve: Curve | StepTimes = DRAFT_CURVE,
        overheads: Overheads = _NETWORK,
        services: ServiceTimes = FREE_SERVICES,
        num_verifiers: int = 1,
        kv_tokens: int = KV_TOKENS,
    ) -> None:
        self._recording = recording
        self._speculation = speculation
        self._request_ids = count()
        self._expected: dict[str, list[int]] = {}
        self._num_tokens = self._num_differing = 0
        clock = StepClock()
        verifiers = [replay_verifier(target_engine(recording, target_curve, kv_tokens)) for _ in range(num_verifiers)]
        self._cluster = VirtualCluster(
            verifiers[0],
            replay_draft_worker(draft_engine(recording, clock, draft_curve, kv_tokens)),
            clock,
            overheads,
            self._on_event,
            shares_device=False,
            draft_ahead=draft_ahead,
            services=services,
            more_verifiers=verifiers[1:],
        )

    def run(self, num_streams: int, warm_up_tokens: int, measured_tokens: int) -> LoadResult:
        """Keep ``num_streams`` requests running, and measure the throughput after the warm-up."""
        cluster = self._cluster
        for _ in range(num_streams):
            self._submit()
        cluster.run_until(lambda: self._num_tokens >= warm_up_tokens)
        start_s, start_tokens = cluster.now, self._num_tokens
        cluster.run_until(lambda: self._num_tokens >= start_tokens + measured_tokens)
        rate = (self._num_tokens - start_tokens) / (cluster.now - start_s)
        error = max((error for _, error in cluster.rounds.calibration_errors()), default=None)
        return LoadResult(rate, self._num_differing, cluster.rounds.counters, error)

    def _submit(self) -> None:
        number = next(self._request_ids)
        index = number % len(self._recording)
        num_tokens = len(self._recording[index])
        self._expected[str(number)] = expected_output(self._recording, index, num_tokens)
        sampling = SamplingParams(temperature=0, seed=index, max_tokens=num_tokens)
        self._cluster.submit(SessionSpec(str(number), prompt_of(index), sampling, self._speculation))

    def _on_event(self, session_id: str, event: Event) -> None:
        if isinstance(event, Committed):
            tokens, expected = event.verdict.tokens, self._expected[session_id][event.index :]
            self._num_tokens += len(tokens)
            self._num_differing += sum(ours != theirs for ours, theirs in zip(tokens, expected, strict=False))
        elif isinstance(event, Completed):
            self._num_differing += abs(len(self._expected.pop(session_id)) - event.completion_tokens)
            self._submit()
