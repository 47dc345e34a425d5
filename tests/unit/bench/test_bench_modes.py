"""The scenarios of the ablation, and the simulator's services and verifier pools that they rest on."""

from dataclasses import replace

import pytest
from paceline.common.types.params import SamplingParams, SpeculationParams
from paceline.common.types.requests import Committed
from paceline.evaluation.advisor.step_times import Overheads, StepTimes
from paceline.router.rounds.sessions.session import SessionSpec

from bench.round_simulator.cluster import VirtualCluster
from bench.round_simulator.events import Device, EventScheduler, StepClock
from bench.round_simulator.services import FREE_SERVICES, CpuTime, Interpreter
from bench.speculation.ablation import traffic
from bench.speculation.ablation.modes import Policy, serving_time_s
from bench.speculation.ablation.overlap import COMPARISONS
from bench.speculation.ablation.scenarios import SCENARIOS, Machine, Phase, Scenario
from bench.speculation.replay.engine import draft_engine, expected_output, prompt_of, target_engine
from bench.speculation.replay.workers import replay_draft_worker, replay_verifier

TEXT = traffic.tuning_recording(seed=1)
STEP_S = 0.01


def speedup(name, policy, **changes):
    scenario = replace(SCENARIOS[name], phases=(Phase(1, 1),), output_tokens=64, **changes)
    return serving_time_s(scenario, Policy.PLAIN, TEXT, 0) / serving_time_s(scenario, policy, TEXT, 0)


def test_each_fixed_mode_is_really_fixed():
    name = "two GPUs, 1 stream"
    assert speedup(name, Policy.AHEAD) > speedup(name, Policy.WAITING) > 1
    assert speedup(name, Policy.AHEAD, kinds=("useless",)) == pytest.approx(1, abs=0.02)
    assert speedup(name, Policy.WAITING, kinds=("useless",)) < 0.7


def test_stalls_slow_the_drafter_and_runs_repeat_exactly():
    name = "two GPUs, 1 stream"
    assert speedup(name, Policy.AHEAD, stalls="often") < speedup(name, Policy.AHEAD) == speedup(name, Policy.AHEAD)


@pytest.mark.parametrize("label", ["two cohorts, against one, always waiting", "trees, against chains"])
def test_the_sides_of_a_comparison_differ(label):
    comparison = COMPARISONS[label]
    scenario = replace(SCENARIOS["a 70B target, 16 streams"], phases=(Phase(2, 2),), output_tokens=64)
    assert comparison.can_act(scenario)
    arguments = scenario, comparison.policy, TEXT, 0
    assert comparison.with_it(*arguments) != comparison.without(*arguments)


def test_lookups_find_only_what_is_copied():
    name = "CPU, 1 stream, only lookups"
    assert speedup(name, Policy.WAITING, kinds=("easy",)) < 1 < speedup(name, Policy.WAITING, kinds=("copied",))


@pytest.mark.parametrize(("cores", "expected"), [(1, [2, 4, 5]), (2, [1, 2, 3])])
def test_an_interpreter_takes_its_jobs_in_turn_and_shares_the_cores(cores, expected):
    events = EventScheduler()
    device = Device(events, capacity=cores)
    first, second, ended = Interpreter(device), Interpreter(device), []
    for interpreter, cpu_s in ((first, 1.0), (first, 1.0), (second, 3.0)):
        interpreter.run(cpu_s, lambda: ended.append(events.now))
    while len(ended) < 3:
        events.run_next()
    assert ended == pytest.approx(expected)


@pytest.mark.parametrize(
    ("times", "step_s"),
    [
        ({"verifier_completes": CpuTime(0.006), "router_commits": CpuTime(0.008)}, STEP_S),
        ({"verifier_completes": CpuTime(0.015)}, 0.015),
        ({"verifier_completes": CpuTime(0.006), "router_commits": CpuTime(0.008), "cores": 1}, 0.014),
    ],
    ids=["it overlaps the step", "it outlasts the step", "the services share a core"],
)
def test_cpu_time_slows_plain_decoding_only_beyond_a_step(times, step_s):
    machine = Machine(StepTimes(((1, STEP_S), (256, STEP_S))), None, services=replace(FREE_SERVICES, **times))
    scenario = Scenario(machine, (Phase(1, 1),), output_tokens=200)
    (exchange,) = traffic.requests(TEXT, scenario.kinds, 1, scenario.output_tokens, 0).exchanges
    assert serving_time_s(scenario, Policy.PLAIN, TEXT, 0) / len(exchange.output) == pytest.approx(step_s, rel=0.03)


def test_one_draft_worker_drafts_ahead_for_several_verifiers():
    clock, outputs, accepted = StepClock(), {}, {}

    def on_event(session_id, event):
        if isinstance(event, Committed):
            outputs.setdefault(session_id, []).extend(event.verdict.tokens)
            accepted[session_id] = accepted.get(session_id, 0) + event.verdict.accepted

    first, *others = (replay_verifier(target_engine(TEXT)) for _ in range(3))
    draft = replay_draft_worker(draft_engine(TEXT, clock))
    overheads = Overheads(message_s=0.0005)
    cluster = VirtualCluster(
        first, draft, clock, overheads, on_event, shares_device=False, draft_ahead="auto", more_verifiers=others
    )
    for index in range(3):
        sampling = SamplingParams(0, seed=index, max_tokens=40)
        cluster.submit(SessionSpec(str(index), prompt_of(index), sampling, SpeculationParams()))
    assert len({session.verifier.worker for session in cluster.rounds.sessions.values()}) == 3
    cluster.run_until(lambda: not cluster.rounds.sessions)
    assert outputs == {str(index): expected_output(TEXT, index, 40) for index in range(3)}
    assert min(accepted.values()) > 10
