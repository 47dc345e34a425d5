"""Serves a known output with the real router, verifier and lookups, in virtual time."""

from dataclasses import dataclass

from paceline.common.types.params import SamplingParams, SpeculationParams
from paceline.common.types.requests import Committed, Completed
from paceline.drafters.choice import create_auto_drafter
from paceline.drafters.lookups.drafter import NgramDrafter
from paceline.drafters.lookups.prediction import PredictionDrafter
from paceline.evaluation.advisor.recording import Exchange
from paceline.evaluation.advisor.step_times import SHARED_CORES, StepTimes
from paceline.router.rounds.sessions.session import SessionSpec
from paceline.speculation.steering import Steering

from bench.round_simulator.cluster import VirtualCluster
from bench.round_simulator.events import StepClock
from bench.round_simulator.replay import ReplayTarget
from bench.round_simulator.workers import CPU_STEP_TOKENS, simulated_draft_worker, simulated_verifier

CPU_STEPS = StepTimes(tuple((rows, 0.33 + 0.035 * max(0, rows - 6)) for rows in (1, 6, 8, 16, 32, 64, 128)))
FLAT_STEPS = StepTimes(((1, 0.33), (128, 0.34)))


@dataclass
class Served:
    rounds: list[Committed]
    speedup: float  # after the first token, against one plain step per token

    def longest(self, proposer):
        return max((round_.drafted for round_ in self.rounds if round_.proposer_model_id == proposer), default=0)

    def accepted(self, proposer):
        return sum(round_.verdict.accepted for round_ in self.rounds if round_.proposer_model_id == proposer)


def serve(
    prompt,
    output,
    prediction=(),
    *,
    steps=CPU_STEPS,
    overheads=SHARED_CORES,
    speculation=None,
    restrictions=(),
    make_model=None,
):
    sampling = SamplingParams(0.0, seed=0, max_tokens=len(output), ignore_eos=True)
    exchange = Exchange("all", tuple(prompt), sampling, output=tuple(output))
    events, times, clock = [], [], StepClock()

    def on_event(_session_id, event):
        events.append(event)
        times.append(cluster.now)

    verifier = simulated_verifier(ReplayTarget([exchange], steps, 8192), CPU_STEP_TOKENS)
    drafter = create_auto_drafter(make_model and make_model(exchange, clock), NgramDrafter(), PredictionDrafter())
    cluster = VirtualCluster(verifier, simulated_draft_worker(drafter), clock, overheads, on_event, shares_device=True)
    cluster.rounds.steer(Steering(tuple(restrictions)), 0.0)
    speculation = speculation or SpeculationParams()
    cluster.submit(SessionSpec("s", exchange.prompt, sampling, speculation, prediction=tuple(prediction)))
    cluster.run_until(lambda: events and isinstance(events[-1], Completed))
    rounds = events[1:-1]
    assert [token for round_ in rounds for token in round_.verdict.tokens] == list(output)
    return Served(rounds, (len(output) - 1) * steps.seconds(1) / (times[-1] - times[1]))
