"""Default settings against plain decoding, for whole requests from a cold start."""

import pytest
from paceline.common.types.params import SpeculationMode, SpeculationParams

from tests.sim.whole_requests import GPU_DRAFT, PLAIN, Request, Run, speedup

BAR = 0.97
USELESS = Request(30, 32, acceptance=0.02)
CONFIDENTLY_WRONG = Request(30, 32, acceptance=0.0, confidence=0.6)


def model_rounds(answer):
    return [event.round_id for event in answer.rounds if event.drafted and event.drafter == "model"]


@pytest.mark.parametrize("target", ["3B", "360M"])
@pytest.mark.parametrize(("streams", "closed_loop"), [(1, False), (4, False), (4, True), (16, False), (32, False)])
def test_short_answers_lose_nothing_at_any_load(target, streams, closed_loop):
    assert speedup(target, [Request()] * max(8, streams), streams, closed_loop=closed_loop) >= BAR


@pytest.mark.parametrize("target", ["3B", "360M"])
@pytest.mark.parametrize("streams", [1, 4])
@pytest.mark.parametrize("one", [USELESS, CONFIDENTLY_WRONG, Request(150, 64, acceptance=0.02)])
def test_a_useless_draft_model_costs_little(target, streams, one):
    assert speedup(target, [one] * 12, streams) >= BAR


@pytest.mark.parametrize("streams", [1, 4])
@pytest.mark.parametrize(("target", "drafter"), [("8 ms", "lookups"), ("8 ms", "model"), ("360M", "block")])
def test_fruitless_draft_requests_cost_fast_steps_little(target, drafter, streams):
    assert speedup(target, [CONFIDENTLY_WRONG] * 12, streams, drafter=drafter) >= BAR


@pytest.mark.parametrize("streams", [1, 4, 16])
@pytest.mark.parametrize("drafter", ["lookups", "model"])
def test_a_useless_drafter_on_its_own_device_costs_fast_steps_little(drafter, streams):
    assert speedup("8 ms", [USELESS] * 16, streams, drafter=drafter, shared=False, draft_ahead="auto") >= BAR


@pytest.mark.parametrize(("streams", "bar"), [(1, 1.5), (4, 1.3), (16, BAR)])
def test_fast_steps_wait_for_a_fast_drafter_where_that_pays(streams, bar):
    requests = [Request(30, 96)] * min(16, 3 * streams)
    assert speedup("8 ms", requests, streams, closed_loop=True, shared=False, draft_times=GPU_DRAFT) >= bar


def test_one_speculating_request_does_not_delay_a_plain_batch():
    requests = [Request(30, 96), *[Request(30, 96, is_plain=True)] * 7]
    assert speedup("8 ms", requests, 8, shared=False, draft_times=GPU_DRAFT) >= BAR


def test_a_compute_bound_burst_tries_no_drafts():
    assert speedup("8 ms up to 32 rows", [Request(8, 24)] * 48, 48, draft_times=GPU_DRAFT) >= BAR


def test_a_batch_waits_again_when_the_text_becomes_predictable():
    requests = [CONFIDENTLY_WRONG] * 16 + [Request(30, 400)] * 16
    assert speedup("8 ms", requests, 8, shared=False, draft_times=GPU_DRAFT) > 1.1


def test_one_stream_keeps_its_gain():
    assert speedup("3B", [Request(30, 64)] * 4) > 2.2


@pytest.mark.parametrize("shared", [True, False])
def test_the_first_token_is_not_delayed_and_the_second_round_has_drafts(shared):
    requests = [Request(1000, 64, acceptance=0.95)]
    run = Run("3B", requests, shared=shared)
    (answer,), (plain,) = run.answers, Run("3B", requests, 1, PLAIN, shared=shared).answers
    assert answer.first_token_s == pytest.approx(plain.first_token_s)
    assert model_rounds(answer)[:5] == [2, 3, 4, 5, 6]
    assert run.cluster.rounds.counters.missed_drafts == 0
    assert (run.cluster.rounds.counters.draft_wait_us > 1.5e6) == shared  # the prefill takes a second


@pytest.mark.parametrize("streams", [1, 2])
def test_a_prefill_of_many_deadlines_is_spread_over_rounds_and_misses_none(streams):
    run = Run("3B", [Request(30, 600), Request(4500, 200, acceptance=0.9)][-streams:], streams, window_tokens=0)
    assert len(model_rounds(run.answers[-1])) > 15
    assert run.cluster.rounds.counters.missed_drafts == 0


def test_a_burst_is_not_prefilled_but_its_survivor_catches_up():
    run = Run("360M", [Request(150, 300, acceptance=0.9), *[Request()] * 15], 16)
    survivor, *others = map(model_rounds, run.answers)
    assert not any(others)
    assert len(run.answers[0].rounds) < 200
    assert len(survivor) > 20
    assert run.draft.num_rows < 4 * 150


def test_lookups_work_while_the_prefill_is_deferred():
    run = Run("360M", [Request(1000, 24, copies_prompt=True)])
    assert run.draft.num_rows == 0
    assert len(run.answers[0].rounds) < 12


def test_answers_that_stop_long_before_their_limit_are_learned():
    answers = Run("360M", [Request(150, 8, max_tokens=1000)] * 12).answers
    assert model_rounds(answers[0])
    assert not any(map(model_rounds, answers[6:]))


def test_a_draft_model_is_used_again_when_the_text_becomes_predictable():
    answers = Run("3B", [CONFIDENTLY_WRONG] * 16 + [Request(30, 64)] * 8).answers
    assert sum(len(model_rounds(answer)) for answer in answers[8:16]) <= 3 * 8
    assert all(len(answer.rounds) < 32 for answer in answers[-6:])


def test_a_trial_caches_a_shared_prompt_that_no_single_request_pays_for():
    answers = Run("360M", [Request(8, 32, acceptance=0.9, system_len=192)] * 40).answers
    assert not model_rounds(answers[0])
    assert all(map(model_rounds, answers[-4:]))


def test_a_fixed_k_is_prefilled_and_drafted_at_any_load():
    run = Run("360M", [Request()] * 8, 8, SpeculationParams(SpeculationMode.FIXED, 2))
    assert all(map(model_rounds, run.answers))


def test_a_long_prompt_keeps_most_of_the_gain():
    def decoding_s(system_len, **options):
        (answer,) = Run("3B", [Request(20, 40, system_len=system_len)], **options).answers
        return answer.finished_s - answer.first_token_s

    assert decoding_s(8000) < decoding_s(500) / 0.8 < decoding_s(8000, window_tokens=0)


def test_the_model_drafts_again_after_its_window_has_moved():
    requests = [Request(100, 600)]
    windowed, whole = (Run("3B", requests, window_tokens=size) for size in (128, 0))
    assert windowed.draft.num_rows > whole.draft.num_rows + 128
    assert windowed.seconds < 1.05 * whole.seconds
