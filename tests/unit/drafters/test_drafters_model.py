"""The model drafter over a fake engine: same tokens as the model alone, and no row computed twice."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from paceline.common.types.params import SamplingParams
from paceline.drafters.interface import DraftRequest, DraftSession
from paceline.drafters.model import ModelDrafter
from paceline.engine.fake.engine import FakeEngine, FakeOptions
from paceline.engine.interface import Slice, StepPlan
from paceline.speculation.pricing import Prices
from paceline.speculation.step_budget import StepBudget

from tests.unit.draft.draft_kit import SAMPLED, RecordingEngine, session

OPTIONS = FakeOptions(vocab_size=64)


def plain(state: DraftSession, count: int, options: FakeOptions = OPTIONS) -> list[int]:
    """Decode with the model alone, one token per step."""
    engine = FakeEngine(options, sleep=None)
    assert engine.reserve("plain", 4096)
    tokens = list(state.tokens)
    for step in range(count):
        piece = Slice("plain", 0, tuple(tokens), 1, state.sampling, state.prompt_len, state.choice)
        tokens += engine.step(StepPlan(step, (piece,))).samples[0]
    return tokens[len(state.tokens) :]


def propose(drafter: ModelDrafter, state: DraftSession, count: int) -> list[int]:
    (proposal,) = drafter.propose([DraftRequest(state.session_id, len(state.tokens), count)])
    assert (proposal.drafter, proposal.proposer_model_id) == ("model", "small")
    return list(proposal.tokens)


def test_drafts_are_what_the_model_would_write_with_the_same_seed() -> None:
    engine = RecordingEngine(OPTIONS)
    drafter = ModelDrafter(engine)
    state = session(tokens=[5, 6, 7, 8], sampling=SAMPLED, choice=3, prompt_len=3)
    drafter.open(state)
    text = plain(state, 10)
    assert propose(drafter, state, 4) == text[:4]
    state.tokens.extend(text[:5])
    assert propose(drafter, state, 4) == text[5:9]
    assert [len(plan.slices) for plan in engine.plans] == [1] * 8


@pytest.mark.parametrize("accepted", [0, 2, 3, 4])
def test_only_what_differs_from_the_drafts_is_computed_again(accepted: int) -> None:
    engine = RecordingEngine(OPTIONS)
    drafter = ModelDrafter(engine)
    state = session(tokens=list(range(20)), sampling=SAMPLED)
    drafter.open(state)
    drafts = propose(drafter, state, 4)
    assert engine.rows == 20 + 3
    state.tokens.extend([*drafts[:accepted], (drafts[accepted] + 1) % 60 if accepted < 4 else 9])
    propose(drafter, state, 4)
    catch_up = 2 if accepted == 4 else 1  # the last draft was never fed to the model
    assert engine.rows == 23 + catch_up + 3
    engine.check_integrity()


@settings(max_examples=25)
@given(
    prompts=st.lists(st.lists(st.integers(0, 60), min_size=1, max_size=40), min_size=1, max_size=5),
    accepts=st.lists(st.integers(0, 4), min_size=1, max_size=4),
)
def test_a_batch_drafts_what_each_session_drafts_alone(prompts: list[list[int]], accepts: list[int]) -> None:
    drafter = ModelDrafter(RecordingEngine(OPTIONS))
    sessions = [session(f"s{i}", prompt, sampling=SAMPLED, choice=i) for i, prompt in enumerate(prompts)]
    for state in sessions:
        drafter.open(state)
    for accept in accepts:
        proposals = drafter.propose([DraftRequest(state.session_id, len(state.tokens), 4) for state in sessions])
        for state, proposal in zip(sessions, proposals, strict=True):
            assert list(proposal.tokens) == plain(state, 4)
            state.tokens.extend([*proposal.tokens[:accept], 1])


def test_a_long_prompt_catches_up_over_several_calls_and_delays_no_other_session() -> None:
    engine = RecordingEngine(OPTIONS)
    drafter = ModelDrafter(engine, step_tokens=16)
    short = session("short", [1, 2, 3], sampling=SAMPLED)
    long = session("long", [n % 60 for n in range(130)], sampling=SAMPLED)
    drafter.open(short)
    drafter.open(long)
    asks = [DraftRequest("long", 130, 4), DraftRequest("short", 3, 4)]
    first = drafter.propose(asks)
    assert [len(proposal.tokens) for proposal in first] == [0, 4]
    assert len(engine.plans) == 4
    assert all(plan.rows <= 16 for plan in engine.plans)
    assert len(engine.held("long")) == 13 + 15 * 3
    second = drafter.propose([asks[0]])
    third = drafter.propose([asks[0]])
    assert second[0].tokens == ()
    assert third[0].tokens == tuple(plain(long, 4))[: len(third[0].tokens)] != ()


def test_drafting_stops_after_a_stop_token() -> None:
    ending = FakeOptions(vocab_size=64, eos=1.0)
    drafter = ModelDrafter(RecordingEngine(ending))
    state = session(sampling=SamplingParams(temperature=0))
    drafter.open(state)
    assert propose(drafter, state, 4) == [ending.eos_token_id]
    going_on = session("on", sampling=SamplingParams(temperature=0, ignore_eos=True))
    drafter.open(going_on)
    assert propose(drafter, going_on, 3) == [ending.eos_token_id] * 3
    stopped = session("stop", sampling=SamplingParams(temperature=0, ignore_eos=True, stop_token_ids=(63,)))
    drafter.open(stopped)
    assert propose(drafter, stopped, 3) == [63]


def test_idle_sessions_are_evicted_least_recently_used_first() -> None:
    engine = RecordingEngine(OPTIONS, kv_tokens=192)
    drafter = ModelDrafter(engine)
    sessions = {name: session(name, [1, 2, 3, 4], sampling=SAMPLED) for name in "abcd"}
    for state in sessions.values():
        drafter.open(state)
        assert len(propose(drafter, state, 4)) == 4
    assert {name for name in sessions if engine.held(name)} == {"b", "c", "d"}
    text = plain(sessions["a"], 4)
    assert propose(drafter, sessions["a"], 4) == text
    assert {name for name in sessions if engine.held(name)} == {"c", "d", "a"}


def test_a_session_that_does_not_fit_the_kv_cache_gets_no_draft() -> None:
    engine = RecordingEngine(OPTIONS, kv_tokens=128)
    drafter = ModelDrafter(engine)
    for name in "abc":
        drafter.open(session(name, [1, 2, 3], sampling=SAMPLED))
    proposals = drafter.propose([DraftRequest(name, 3, 4) for name in "abc"])
    assert [len(proposal.tokens) for proposal in proposals] == [4, 4, 0]
    for name in "abc":
        drafter.close(name)
    assert engine.held("a") == ()
    assert engine.reserve("z", 128)


def test_a_new_lease_of_the_same_text_keeps_what_was_computed() -> None:
    engine = RecordingEngine(OPTIONS)
    drafter = ModelDrafter(engine)
    state = session(tokens=list(range(30)), sampling=SAMPLED)
    drafter.open(state)
    drafts = propose(drafter, state, 4)
    before = engine.rows
    again = session(tokens=[*range(30), *drafts[:2], 5], prompt_len=30, sampling=SAMPLED, lease_epoch=2)
    drafter.open(again)
    assert propose(drafter, again, 4) == plain(again, 4)
    assert engine.rows - before == 1 + 3
    other = session(tokens=[*range(10), 63], sampling=SAMPLED, lease_epoch=3)
    drafter.open(other)
    assert propose(drafter, other, 2) == plain(other, 2)


def test_text_the_model_cannot_read_gets_no_draft() -> None:
    engine = RecordingEngine(OPTIONS)
    drafter = ModelDrafter(engine)
    drafter.open(session("foreign", [1, 64]))
    assert drafter.propose([DraftRequest("foreign", 2, 4)])[0].tokens == ()
    assert engine.plans == []


def test_text_beyond_the_context_length_is_cut() -> None:
    engine = RecordingEngine(OPTIONS)
    drafter = ModelDrafter(engine, step_tokens=40_000)
    state = session(tokens=[1] * engine.info.context_length, sampling=SAMPLED)
    drafter.open(state)
    assert len(propose(drafter, state, 4)) == 4


def test_the_context_length_truncates_the_draft() -> None:
    engine = RecordingEngine(OPTIONS)
    drafter = ModelDrafter(engine, step_tokens=40_000)
    length = engine.info.context_length - 2
    drafter.open(session("long", [1] * length, sampling=SAMPLED))
    assert len(drafter.propose([DraftRequest("long", length, 4)])[0].tokens) == 2


def test_an_engine_error_invalidates_the_kv_state() -> None:
    engine = RecordingEngine(OPTIONS)
    drafter = ModelDrafter(engine)
    state = session(sampling=SAMPLED)
    drafter.open(state)
    propose(drafter, state, 2)
    engine.broken = True
    with pytest.raises(RuntimeError, match="the engine broke"):
        propose(drafter, state, 2)
    engine.broken = False
    assert propose(drafter, state, 2) == plain(state, 2)


def test_drafting_ends_in_time_for_the_most_urgent_session() -> None:
    engine = RecordingEngine(OPTIONS, step_s=0.02)
    engine.curve = ((64, 0.02), (128, 0.04))
    drafter = ModelDrafter(engine)
    for name in ("urgent", "patient", "late"):
        drafter.open(session(name, [1, 2, 3], sampling=SAMPLED))
    asks = [DraftRequest("urgent", 3, 6, 0.05), DraftRequest("patient", 3, 6), DraftRequest("late", 3, 6, 0.001)]
    assert [len(proposal.tokens) for proposal in drafter.propose(asks)] == [2, 2, 0]


def test_pace_shares_the_time_and_prefers_some_drafts_to_none() -> None:
    budget = StepBudget(((8, 0.010), (16, 0.009), (32, 0.040)), 64)
    assert budget.rows(float("inf"), 4, 4) == 64
    assert budget.rows(0.161, 4, 4) == 32  # 33 rows take longer
    assert budget.rows(0.040, 4, 4) == 16  # 10 ms each
    assert budget.rows(0.030, 4, 4) == 4  # a share of 7.5 ms is too short for a step
    assert budget.rows(0.005, 4, 4) == 0
    assert budget.budget_s([1.0, 0.5, 0.001]) == 0.5
    assert StepBudget((), 16).rows(0.0, 2, 1) == 16


def test_pace_follows_the_steps_that_are_run() -> None:
    budget = StepBudget(((8, 0.010), (16, 0.020)), 16)
    for _ in range(20):
        budget.observe(8, 0.040)  # the machine got four times slower
    assert budget.rows(0.041, 1, 1) == 8
    assert budget.rows(0.039, 1, 1) == 0


def test_a_drafter_measured_on_a_busy_machine_is_tried_again() -> None:
    """A start-up curve of 1 s steps must not keep a drafter silent for ever behind a deadline of 50 ms."""
    engine = RecordingEngine(OPTIONS, step_s=0.01)
    engine.curve = ((128, 1.0),)
    drafter = ModelDrafter(engine)
    drafter.open(session("s", [1, 2, 3], sampling=SAMPLED))
    drafted = [len(drafter.propose([DraftRequest("s", 3, 4, 0.05)])[0].tokens) for _ in range(40)]
    assert drafted[0] == 0
    assert drafted[-1] == 4


def prefill(drafter):
    for _ in range(100):
        drafter.prefill()
    assert not drafter.prefill_pending


def test_a_prompt_is_prefilled_in_chunks_before_the_first_round():
    engine = RecordingEngine(OPTIONS)
    drafter = ModelDrafter(engine, step_tokens=16)
    state = session(tokens=[n % 60 for n in range(100)], sampling=SAMPLED)
    drafter.open(state)
    prefill(drafter)
    assert [plan.rows for plan in engine.plans] == [16] * 6 + [4]
    state.tokens.append(5)
    assert propose(drafter, state, 4) == plain(state, 4)
    assert engine.rows == 104


def test_a_retry_continues_an_abandoned_prefill():
    engine = RecordingEngine(OPTIONS)
    drafter = ModelDrafter(engine, step_tokens=16)
    first, retry = (session(name, [n % 60 for n in range(100)], sampling=SAMPLED) for name in ("first", "retry"))
    drafter.open(first)
    for _ in range(4):
        drafter.prefill()
    drafter.close("first")
    drafter.open(retry)
    prefill(drafter)
    assert engine.rows == 100


def test_a_priced_round_does_not_wait_for_an_unfinished_prefill():
    engine = RecordingEngine(OPTIONS)
    drafter = ModelDrafter(engine, step_tokens=16)
    drafter.open(session(tokens=[n % 60 for n in range(100)], sampling=SAMPLED))
    ask = DraftRequest("s", 100, 4, prices=Prices(token_s=1.0))
    assert (drafter.propose([ask])[0].tokens, engine.rows) == ((), 0)
    prefill(drafter)
    assert len(drafter.propose([ask])[0].confidence) == 4


@pytest.mark.parametrize(("tenant", "cached"), [("a", 64), ("b", 0)])
def test_the_next_turn_starts_from_its_own_tenants_cached_prompt_and_completion(tenant, cached):
    engine = RecordingEngine(OPTIONS)
    drafter = ModelDrafter(engine)
    first = session("first", list(range(60)), sampling=SAMPLED, tenant="a")
    drafter.open(first)
    first.tokens.extend(propose(drafter, first, 6))
    drafter.close("first")
    before = engine.rows
    second = session("second", [*first.tokens, 1, 2, 3, 4], sampling=SAMPLED, tenant=tenant)
    drafter.open(second)
    prefill(drafter)
    assert engine.rows - before == 70 - cached
    assert propose(drafter, second, 4) == plain(second, 4)
    engine.check_integrity()


def test_a_cached_prompt_is_reused_only_under_its_salt():
    engine = RecordingEngine(OPTIONS)
    drafter = ModelDrafter(engine)
    computed_all = []
    for salt in ("x", "", "y", "x"):
        before = engine.rows
        opened = session("s", list(range(60)), sampling=SAMPLED, cache_salt=salt)
        drafter.open(opened)
        prefill(drafter)
        propose(drafter, opened, 1)
        drafter.close("s")
        computed_all.append(engine.rows - before >= 60)
    assert computed_all == [True, True, True, False]
