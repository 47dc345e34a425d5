"""A replayed recording takes as long as serving the models that it was recorded from."""

import math
import random
from dataclasses import replace

import pytest
from paceline.common.types.params import SamplingParams, SpeculationMode, SpeculationParams
from paceline.common.types.requests import Committed, Completed
from paceline.drafters.choice import create_auto_drafter
from paceline.drafters.model import ModelDrafter
from paceline.engine.fake.engine import FakeEngine, FakeOptions
from paceline.engine.loader.footprint import Footprint
from paceline.evaluation.advisor.advice import DrafterOption
from paceline.evaluation.advisor.measurement.generation import generate
from paceline.evaluation.advisor.measurement.scoring import ngram_drafter, score_block_drafter, score_draft_model
from paceline.evaluation.advisor.measurement.timing import time_target
from paceline.evaluation.advisor.prediction import MEASURED_COST_ERROR, Predictor
from paceline.evaluation.advisor.recording import Exchange, Prediction, Recording
from paceline.evaluation.advisor.round_model import Deployment, FixedLengthModel, ScoredDrafter
from paceline.evaluation.advisor.run import note_noise
from paceline.evaluation.advisor.step_times import Overheads, StepTimes
from paceline.router.rounds.sessions.session import SessionSpec

from bench.round_simulator.cluster import VirtualCluster
from bench.round_simulator.events import Device, EventScheduler, StepClock
from bench.round_simulator.workers import CPU_STEP_TOKENS, simulated_draft_worker, simulated_verifier
from tests.unit.evaluation.advisor.closed_loop import ADAPTIVE, simulate

TARGET = FakeOptions(order=6, step_ms=40, row_ms=1)
DRAFT = replace(TARGET, quality=0.8, step_ms=4, row_ms=0.1)
OVERHEADS = Overheads(0.001, 0.0001, 0.004, 0.0002, 0.0002)


def engine(options, sleep=None, kv_tokens=8192):
    return FakeEngine(options, sleep=sleep, clock=lambda: 0.0, kv_tokens=kv_tokens)


def answered(temperature=0.0, count=8, kv_tokens=8192):
    rng = random.Random(1)
    exchanges = [
        Exchange("all", tuple(rng.choices(range(97, 123), k=40)), SamplingParams(temperature, seed=n, max_tokens=48))
        for n in range(count)
    ]
    outputs = dict(item for step in generate(engine(TARGET, None, kv_tokens), exchanges) for item in step.finished)
    return [replace(exchange, output=outputs[index]) for index, exchange in enumerate(exchanges)]


def scored(exchanges):
    draft = engine(DRAFT)
    recording = Recording(exchanges, [score_draft_model(draft, item) for item in exchanges], is_autoregressive=True)
    deployment = Deployment(exchanges, StepTimes(engine(TARGET).cost_curve()), OVERHEADS)
    return deployment, ScoredDrafter(recording, StepTimes(draft.cost_curve()))


def serve(exchanges, speculation):
    """Serve one request at a time with engines that compute. Returns the seconds, outputs and rounds."""
    clock, outputs, rounds, finished = StepClock(), {}, {}, set()

    def on_event(session_id, event):
        if isinstance(event, Committed):
            outputs[session_id] = outputs.get(session_id, ()) + event.verdict.tokens
            rounds[session_id] = rounds.get(session_id, -1) + 1
        elif isinstance(event, Completed):
            finished.add(session_id)

    model = ModelDrafter(engine(DRAFT, clock.advance))
    drafter = create_auto_drafter(model, ngram_drafter()) if speculation is ADAPTIVE else model
    verifier = simulated_verifier(engine(TARGET), CPU_STEP_TOKENS)
    cluster = VirtualCluster(verifier, simulated_draft_worker(drafter), clock, OVERHEADS, on_event, shares_device=True)
    for index, exchange in enumerate(exchanges):
        cluster.submit(SessionSpec(str(index), exchange.prompt, exchange.sampling, speculation))
        cluster.run_until(lambda name=str(index): name in finished)
    return cluster.now, list(outputs.values()), list(rounds.values())


@pytest.mark.parametrize("temperature", [0.0, 0.8])
@pytest.mark.parametrize("k", [1, 3, 6])
def test_one_pass_gives_the_rounds_of_every_draft_length(temperature, k):
    exchanges = answered(temperature)
    _, outputs, rounds = serve(exchanges, SpeculationParams(SpeculationMode.FIXED, k))
    assert outputs == [exchange.output for exchange in exchanges]
    recording = scored(exchanges)[1].recording
    assert [recording.count_rounds(index, k).rounds for index in range(len(exchanges))] == rounds
    assert sum(rounds) < 0.8 * sum(map(len, outputs))


def test_the_replay_takes_as_long_as_the_models_under_default_settings():
    # Greedy only: a recorded confidence accounts for the sampling noise, like the CPU kernels' but not a fake's.
    exchanges = answered(count=16)
    served_s = serve(exchanges, ADAPTIVE)[0]
    deployment, drafter = scored(exchanges)
    assert sum(simulate(deployment, drafter, 1)) == pytest.approx(served_s, rel=0.04)
    assert sum(simulate(deployment, None, 1)) > 1.5 * served_s


@pytest.mark.parametrize("streams", [1, 8])
@pytest.mark.parametrize("k", [2, 5])
def test_the_closed_form_agrees_with_the_simulation(streams, k):
    exchanges = answered(count=24)
    deployment, drafter = scored(exchanges)
    fixed = SpeculationParams(SpeculationMode.FIXED, k)
    simulated = sum(simulate(deployment, None, streams)) / sum(simulate(deployment, drafter, streams, fixed))
    model = FixedLengthModel(deployment, streams)
    counts = [drafter.recording.count_rounds(index, k) for index in range(len(exchanges))]
    assert sum(model.plain()) / sum(model.speculative(drafter, counts)) == pytest.approx(simulated, rel=0.06)


def test_the_adaptive_length_is_predicted_to_gain_as_much_as_the_best_fixed_one():
    deployment, drafter = scored(answered(count=24))
    size = Footprint(0, 0, 0, 0)
    (load,) = Predictor(deployment, [1], size, None, 0.0).predict(DrafterOption("d", "model"), drafter, size).loads
    assert load.gain.value == max(gain.value for gain in load.gain_by_k.values())
    served = sum(simulate(deployment, None, 1)) / sum(simulate(deployment, drafter, 1))
    assert load.gain.value == pytest.approx(served, rel=0.1)


def test_a_small_kv_cache_changes_no_answer():
    assert answered(0.8, kv_tokens=256) == answered(0.8)


def test_a_shared_prompt_prefix_is_prefilled_once():
    def seconds(second_prompt):
        exchanges = [Exchange("all", prompt, SamplingParams(), (1, 2)) for prompt in ((7,) * 1025, second_prompt)]
        deployment = Deployment(exchanges, StepTimes(((1, 0.001), (1000, 1.0))), Overheads())
        return FixedLengthModel(deployment, 1).plain()[1], simulate(deployment, None, 1)[1]

    assert seconds((8,) * 1025) == pytest.approx((1.026, 1.026), rel=0.01)
    assert max(seconds((7,) * 1024 + (8,))) < 0.01


def test_lookups_are_scored_as_whole_drafts():
    exchange = Exchange("all", (1, 2, 3, 4, 5, 6, 9), SamplingParams(0.0), (1, 2, 3, 4, 5, 8, 8))
    recording = Recording([exchange], [score_block_drafter(ngram_drafter(), exchange)], is_autoregressive=False)
    # After 1, the lookup proposes 2 3 4 5, which are all accepted.
    assert recording.count_rounds(0, 4) == (2, 4)
    assert recording.count_rounds(0, 1) == (4, 3)


@pytest.mark.parametrize(("is_right", "low", "high"), [(True, 3.0, 5.0), (False, 0.9, 1.0)])
def test_a_block_drafter_gains_only_if_it_is_right(is_right, low, high):
    exchanges = [Exchange("all", (n,), SamplingParams(0.0), tuple(range(100, 200))) for n in range(4)]
    blocks = [Prediction([token * is_right for token in range(at, at + 4)], (0.9,) * 4) for at in range(100, 200)]
    drafter = ScoredDrafter(Recording(exchanges, [blocks] * 4, is_autoregressive=False), StepTimes(((1, 0.004),)))
    deployment = Deployment(exchanges, StepTimes(engine(TARGET).cost_curve()), OVERHEADS)
    assert low < sum(simulate(deployment, None, 1)) / sum(simulate(deployment, drafter, 1)) < high


def test_a_draft_model_predicts_nothing_from_a_token_beyond_its_vocabulary():
    exchange = Exchange("all", (97, 98), SamplingParams(0.0), (99, 100_000, 99, 99))
    assert [bool(item.tokens) for item in score_draft_model(engine(DRAFT), exchange)] == [True, True, False, False]


def test_timing_recovers_the_cost_of_rows_sessions_and_prefill():
    def duration(plan):
        sampled = sum(piece.samples for piece in plan.slices)
        return 0.04 + 0.002 * (sampled + (plan.rows - sampled) / 2) + 0.003 * (len(plan.slices) - 1)

    times = time_target(FakeEngine(TARGET, sleep=None, duration=duration), answered(count=2))
    assert (times.session_s, times.prefill_weight) == pytest.approx((0.003, 0.5), rel=0.02)
    assert times.seconds(100, 20) == pytest.approx(0.04 + 0.2 + 19 * 0.003)


@pytest.mark.parametrize(("noise", "is_noted"), [(0.0, False), (0.05, False), (0.4, True)])
def test_noisy_timings_are_noted_and_widen_the_intervals(noise, is_noted):
    rng, exchanges, notes = random.Random(2), answered(), []
    noisy = FakeEngine(TARGET, sleep=None, duration=lambda plan: 0.04 * rng.lognormvariate(0, noise))
    times = time_target(noisy, exchanges)
    assert times.noise == pytest.approx(noise, rel=0.3)
    note_noise("target", times, notes.append)
    assert bool(notes) == is_noted

    def margin(deployment, drafter):
        size = Footprint(0, 0, 0, 0)
        predictor = Predictor(deployment, [1], size, None, MEASURED_COST_ERROR)
        (load,) = predictor.predict(DrafterOption("draft", "model", "draft"), drafter, size).loads
        return math.log(load.gain_by_k[3].high / load.gain_by_k[3].value)

    deployment, drafter = scored(exchanges)
    margins = [
        margin(replace(deployment, target_times=replace(deployment.target_times, noise=noise)), drafter),
        margin(deployment, replace(drafter, times=replace(drafter.times, noise=noise))),
    ]
    expected = 1.96 * noise if is_noted else margin(deployment, drafter)
    assert margins == pytest.approx([expected] * 2, rel=0.05)


def test_features_cost_a_message_and_more_for_each_further_session():
    overheads = Overheads(message_s=0.001, features_session_s=0.0005)
    times = overheads.with_features(StepTimes(((1, 0.002), (8, 0.004))))
    assert (times.seconds(1), times.seconds(8, 8)) == pytest.approx((0.003, 0.0085))


def test_jobs_share_a_device():
    events, finished = EventScheduler(), {}
    device = Device(events)
    device.run(3.0, lambda: finished.update(long=events.now))
    events.at(1.0, lambda: device.run(0.5, lambda: finished.update(short=events.now)))
    while len(finished) < 2:
        events.run_next()
    assert finished == {"short": 2.0, "long": 3.5}


def test_a_pause_delays_running_and_new_jobs_but_not_empty_ones():
    events, finished = EventScheduler(), {}
    device = Device(events)
    device.run(2.0, lambda: finished.update(running=events.now))
    events.at(1.0, lambda: device.pause(5.0))
    events.at(2.0, lambda: device.run(3.0, lambda: finished.update(new=events.now)))
    events.at(2.0, lambda: device.run(0.0, lambda: finished.update(empty=events.now)))
    while len(finished) < 3:
        events.run_next()
    assert finished == {"empty": 2.0, "running": 8.0, "new": 10.0}
