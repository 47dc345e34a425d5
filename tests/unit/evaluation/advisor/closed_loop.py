"""The services' real cores serve a recording in virtual time: the reference for the advisor's closed form."""

import statistics

from paceline.common.types.params import SamplingParams, SpeculationMode, SpeculationParams
from paceline.common.types.requests import Completed, Event
from paceline.drafters.choice import create_auto_drafter
from paceline.drafters.interface import Drafter
from paceline.drafters.kv_cache import RESERVE_TOKENS
from paceline.drafters.model import STEP_TOKENS, ModelDrafter
from paceline.evaluation.advisor.measurement.scoring import ngram_drafter
from paceline.evaluation.advisor.recording import MAX_DRAFT_TOKENS
from paceline.evaluation.advisor.round_model import Deployment, ScoredDrafter
from paceline.router.rounds.sessions.session import SessionSpec

from bench.round_simulator.cluster import VirtualCluster
from bench.round_simulator.events import StepClock
from bench.round_simulator.replay import ReplayBlockDrafter, ReplayDraftModel, ReplayTarget
from bench.round_simulator.workers import (
    CPU_STEP_TOKENS,
    simulated_draft_worker,
    simulated_verifier,
)

PLAIN = SpeculationParams(SpeculationMode.OFF)
ADAPTIVE = SpeculationParams()


def simulate(
    deployment: Deployment, drafter: ScoredDrafter | None, num_streams: int, speculation: SpeculationParams = ADAPTIVE
) -> list[float]:
    """Return each exchange's seconds from submission to last token while ``num_streams`` requests run at all times."""
    return _ClosedLoop(deployment, drafter, num_streams, PLAIN if drafter is None else speculation).run()


class _ClosedLoop:
    """Cycles through the exchanges, replacing each finished request at once."""

    def __init__(
        self, deployment: Deployment, drafter: ScoredDrafter | None, num_streams: int, speculation: SpeculationParams
    ) -> None:
        self._exchanges = exchanges = deployment.exchanges
        self._num_streams = num_streams
        self._speculation = speculation
        self._num_measured = self._num_unfinished = max(len(exchanges), num_streams)
        self._submitted_s: list[float] = []
        self._durations_s: list[list[float]] = [[] for _ in exchanges]
        max_len = max(len(exchange.tokens) for exchange in exchanges) + MAX_DRAFT_TOKENS + 2 * RESERVE_TOKENS
        kv_tokens = 2 * num_streams * max_len  # never the limit; memory is reported separately
        clock = StepClock()
        target = ReplayTarget(exchanges, deployment.target_times, kv_tokens)
        model: Drafter | None = None
        if drafter is not None and drafter.times is not None:
            if drafter.recording.is_autoregressive:
                engine = ReplayDraftModel(drafter.recording, drafter.times, kv_tokens, clock)
                model = ModelDrafter(engine, step_tokens=STEP_TOKENS, window_tokens=drafter.window_tokens)
            else:
                model = ReplayBlockDrafter(drafter.recording, drafter.times, clock)
        is_fixed = speculation.mode is SpeculationMode.FIXED
        served = (model or ngram_drafter()) if is_fixed else create_auto_drafter(model, ngram_drafter())
        self._cluster = VirtualCluster(
            simulated_verifier(target, CPU_STEP_TOKENS),
            simulated_draft_worker(served),
            clock,
            deployment.overheads,
            self._on_event,
            shares_device=True,
        )

    def run(self) -> list[float]:
        for _ in range(self._num_streams):
            self._submit()
        self._cluster.run_until(lambda: not self._num_unfinished)
        return [statistics.fmean(durations_s) for durations_s in self._durations_s]

    def _submit(self) -> None:
        number = len(self._submitted_s)
        cycle, index = divmod(number, len(self._exchanges))
        exchange = self._exchanges[index]
        temperature, num_tokens = exchange.sampling.temperature, len(exchange.output)
        sampling = SamplingParams(temperature, seed=index, max_tokens=num_tokens, ignore_eos=True)
        self._submitted_s.append(self._cluster.now)
        # Each cycle has its own tenant, so that a repeated prompt is not found in a prefix cache.
        self._cluster.submit(SessionSpec(str(number), exchange.prompt, sampling, self._speculation, tenant=str(cycle)))

    def _on_event(self, session_id: str, event: Event) -> None:
        if not isinstance(event, Completed):
            return
        if (number := int(session_id)) < self._num_measured:
            self._durations_s[number % len(self._exchanges)].append(self._cluster.now - self._submitted_s[number])
            self._num_unfinished -= 1
        self._submit()
