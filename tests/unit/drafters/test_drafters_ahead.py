"""Drafting ahead with a draft model: the same drafts as on demand, within its time, and no leaked KV pages."""

import math
from dataclasses import replace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from paceline.drafters.choice import create_auto_drafter
from paceline.drafters.continuation import CompletionHistory, ContinuationDrafter
from paceline.drafters.extended_text import ExtendedText
from paceline.drafters.interface import AheadRequest, DraftRequest
from paceline.drafters.model import ModelDrafter
from paceline.drafters.ngram import NgramDrafter
from paceline.drafters.prediction import PredictionDrafter
from paceline.engine.fake.engine import FakeOptions
from paceline.sampling.alternatives import likeliest_tokens
from paceline.sampling.sampler import Row, sample
from paceline.speculation.outcomes import outcomes
from paceline.speculation.pricing import FREE, Prices
from paceline.speculation.step_budget import StepBudget
from paceline.types.messages import Proposal, SparseDistribution
from paceline.types.params import SamplingParams

from tests.unit.draft.draft_kit import SAMPLED, RecordingEngine, session

OPTIONS = FakeOptions(vocab_size=64, order=20, eos=0)  # the context spans pages, so a wrong fork changes the drafts
GREEDY = SamplingParams(temperature=0, max_tokens=4096)
CHEAP = Prices(token_s=1.0, rows_s=(1e-6,))
K = 3


class Bench:
    """A drafter whose steps take virtual time: one second, and ``row_s`` for each further row."""

    def __init__(self, *, row_s=0.0, kv_tokens=65536, lookups=(), window_tokens=0):
        self.engine = RecordingEngine(OPTIONS, kv_tokens=kv_tokens)
        self.engine.curve = ((1, 1.0), (2, 1.0 + row_s), (101, 1.0 + 100 * row_s))
        self.row_s = row_s
        model = ModelDrafter(self.engine, window_tokens=window_tokens)
        self.drafter = create_auto_drafter(model, *lookups) if lookups else model

    def now(self):
        return sum(1.0 + self.row_s * (plan.rows - 1) for plan in self.engine.plans)

    def open(self, name="s", tokens=range(14), sampling=GREEDY):
        state = replace(session(name, list(tokens), sampling=sampling), drafter=self.drafter.name)
        self.drafter.open(state)
        return state

    def request(self, state, *, k=K, prices=FREE, time_s=math.inf, max_outcomes=6):
        current = DraftRequest(state.session_id, len(state.tokens), k, prices=prices)
        (proposal,) = self.drafter.propose([current])
        return AheadRequest(current, proposal, self.now() + time_s, max_outcomes)

    def ahead(self, *requests, interrupted=False):
        results = self.drafter.draft_ahead(requests, self.now, lambda: interrupted)
        while self.drafter.ahead_pending and not interrupted:
            results += self.drafter.draft_ahead((), self.now, lambda: False)
        self.engine.check_integrity()
        return {result.session_id: result.candidates.by_outcome for result in results}


def on_demand(state, outcome):
    drafter = ModelDrafter(RecordingEngine(OPTIONS))
    drafter.open(replace(state, tokens=[*state.tokens, *outcome]))
    return drafter.propose([DraftRequest(state.session_id, len(state.tokens) + len(outcome), K)])[0].tokens


@pytest.mark.parametrize(
    "sampling", [GREEDY, SAMPLED, replace(SAMPLED, frequency_penalty=1.5)], ids=["greedy", "sampled", "penalty"]
)
def test_candidates_are_the_drafts_that_would_be_made_on_demand(sampling):
    bench = Bench()
    states = [bench.open(str(length), range(length), sampling) for length in (3, 14, 16, 31)]
    requests = [bench.request(state) for state in states]
    held, num_steps = bench.engine.num_used_kv_tokens, len(bench.engine.plans)
    results = bench.ahead(*requests)
    assert len(bench.engine.plans) - num_steps == 1 + K, "all sessions and branches share their steps"
    assert bench.engine.num_used_kv_tokens == held
    for state, request in zip(states, requests, strict=True):
        assert 2 <= len(results[state.session_id]) <= request.max_outcomes
        for outcome, candidate in results[state.session_id].items():
            assert outcome[:-1] == request.proposal.tokens[: len(outcome) - 1]
            assert candidate.proposal.tokens == on_demand(state, outcome)


def test_candidates_within_a_window_are_those_of_the_whole_text():
    bench = Bench(window_tokens=64)
    state = bench.open(tokens=[*range(55)] * 2, sampling=SAMPLED)
    candidates = bench.ahead(bench.request(state))["s"]
    assert len(bench.engine.held("s")) < 64
    for outcome, candidate in candidates.items():
        assert candidate.proposal.tokens == on_demand(state, outcome)


def test_a_chain_of_hits_keeps_the_kv_cache_right():
    bench = Bench()
    state = bench.open()
    request = bench.request(state)
    for _ in range(8):
        outcome, candidate = max(bench.ahead(request)["s"].items(), key=lambda item: len(item[0]))
        assert candidate.proposal.tokens == on_demand(state, outcome)
        state.tokens += outcome
        current = replace(request.round, base_len=len(state.tokens))
        request = replace(request, round=current, proposal=candidate.proposal, was_candidate=True)


def test_a_candidate_from_a_prediction_may_exceed_k():
    bench, prediction = Bench(lookups=[PredictionDrafter()]), tuple(range(1, 64))
    state = replace(session("s", [1], sampling=GREEDY), drafter="auto", prediction=prediction)
    state.tokens += prediction[:20]
    bench.drafter.open(state)
    request = bench.request(state, prices=CHEAP, max_outcomes=16)
    request = replace(request, round=replace(request.round, max_lookup_tokens=30), proposal=Proposal(()))
    assert bench.ahead(request)["s"][prediction[20:21]].proposal.tokens == prediction[21:51]


def test_the_number_of_branches_follows_the_idle_time():
    counts = []
    for time_s in (100, 4.6, 3):
        bench = Bench(row_s=0.04)
        request = bench.request(bench.open(tokens=range(1, 15)), time_s=time_s, max_outcomes=16)
        started = bench.now()
        counts.append(len(bench.ahead(request).get("s", ())))
        assert bench.now() <= (request.deadline_s if counts[-1] else started)
    assert counts[0] > counts[1] > counts[2] == 0


def test_unlikely_outcomes_get_no_branch_where_rows_are_expensive():
    cheap, dear = (Bench(row_s=row_s) for row_s in (0.0, 0.5))
    counts = [len(bench.ahead(bench.request(bench.open(), max_outcomes=16))["s"]) for bench in (cheap, dear)]
    assert counts[0] > counts[1]


def test_an_unfinished_branch_is_continued_on_demand():
    finished, bench = Bench(), Bench()
    outcome = next(iter(finished.ahead(finished.request(finished.open()))["s"]))
    state = bench.open()
    bench.ahead(bench.request(state), interrupted=True)
    expected, num_steps = on_demand(state, outcome), len(bench.engine.plans)
    state.tokens += outcome
    assert bench.request(state).proposal.tokens == expected
    assert len(bench.engine.plans) - num_steps == K - 1


@pytest.mark.parametrize("action", ["propose", "close", "reopen"])
def test_interrupted_work_is_cancelled_by_the_sessions_next_event(action):
    bench = Bench()
    state = bench.open()
    request = bench.request(state)
    held = bench.engine.num_used_kv_tokens
    assert not bench.ahead(request, interrupted=True)
    assert bench.drafter.ahead_pending
    assert bench.engine.num_used_kv_tokens > held
    if action == "propose":
        expected = on_demand(state, (63,))
        state.tokens.append(63)
        assert bench.request(state).proposal.tokens == expected
    else:
        bench.drafter.close("s") if action == "close" else bench.drafter.open(state)
    assert not bench.drafter.ahead_pending
    assert bench.engine.num_used_kv_tokens == (0 if action == "close" else held)


def test_interrupted_work_resumes_after_another_sessions_draft():
    bench = Bench()
    state, other = bench.open(), bench.open("other")
    bench.ahead(bench.request(state), interrupted=True)
    bench.request(other)
    candidates = bench.ahead()["s"]
    assert all(candidate.proposal.tokens == on_demand(state, outcome) for outcome, candidate in candidates.items())


def test_branches_give_their_pages_to_real_requests():
    bench = Bench(kv_tokens=128)
    state, other = bench.open(), bench.open("other", range(20, 40))
    bench.ahead(bench.request(state), interrupted=True)
    assert bench.engine.num_used_kv_tokens > 64
    assert bench.request(other).proposal.tokens == on_demand(other, ())
    assert not bench.drafter.ahead_pending
    assert bench.engine.held("s"), "no session was evicted"


def test_a_broken_step_leaves_no_branches():
    bench = Bench()
    request = bench.request(bench.open())
    held = bench.engine.num_used_kv_tokens
    bench.ahead(request, interrupted=True)
    bench.engine.broken = True
    with pytest.raises(RuntimeError):
        bench.ahead()
    assert (bench.drafter.ahead_pending, bench.engine.num_used_kv_tokens) == (False, held)


def test_nothing_is_drafted_beyond_the_output_limit():
    bench = Bench()
    candidates = bench.ahead(bench.request(bench.open(sampling=replace(GREEDY, max_tokens=4)), max_outcomes=16))["s"]
    assert {len(outcome) + len(candidate.proposal.tokens) for outcome, candidate in candidates.items()} == {3}


@pytest.mark.parametrize("lookup", ["ngram", "continuation"])
def test_lookups_compete_for_each_candidate(lookup):
    """Otherwise a chain of hits would keep the model drafting text that could be copied."""
    bench = Bench(lookups=[NgramDrafter() if lookup == "ngram" else ContinuationDrafter(CompletionHistory())])
    text = list(range(60))
    earlier = bench.open("earlier", text[:5])
    earlier.tokens += text[5:]
    bench.drafter.close("earlier")
    state = bench.open(tokens=[*text, *text[:30]] if lookup == "ngram" else text[:5])
    state.tokens += [] if lookup == "ngram" else text[5:30]
    while bench.drafter.prefill_pending:
        bench.drafter.prefill()
    request = bench.request(state, prices=CHEAP, max_outcomes=64)
    assert request.proposal.tokens == (30, 31, 32)
    candidates = bench.ahead(request)["s"]
    assert candidates[30, 31, 32, 33].proposal.tokens == (34, 35, 36)
    assert candidates[30, 31, 32, 33].proposal.drafter == lookup


def test_outcome_probabilities_follow_the_calibrated_confidences():
    proposal = Proposal((1, 2), confidence=(0.8, 0.5))
    predictions = [((1, 7, 8), (0.6, 0.3, 0.1)), ((2, 9), (0.9, 0.05)), ((3, 4), (0.75, 0.25))]
    found = {tokens: p for p, tokens in outcomes(proposal, [SparseDistribution(*pair) for pair in predictions])}
    assert found == pytest.approx({(7,): 0.15, (8,): 0.05, (1, 9): 0.2, (1, 2, 3): 0.3, (1, 2, 4): 0.1})


@pytest.mark.parametrize("options", [{"temperature": 0}, {"temperature": 0.8}, {"top_k": 5}, {"top_p": 0.7}])
def test_the_likeliest_token_is_the_models_own_sample(options):
    logits = 2 * torch.randn(200, 100, generator=torch.Generator().manual_seed(1))
    rows = [Row(SamplingParams(**{"temperature": 1.0, "seed": 5} | options), position) for position in range(200)]
    pairs = zip(likeliest_tokens(logits, rows, 3), sample(logits, rows).tolist(), strict=True)
    assert sum(predicted.ids[0] == token for predicted, token in pairs) >= 195


def test_rows_pay_for_a_step_together():
    budget = StepBudget(((1, 1.0), (2, 1.1), (11, 2.0)), 16)
    assert budget.min_value_s([0.4, 0.4]) == math.inf
    assert budget.min_value_s([0.4] * 4 + [0.05]) == 0.4
    assert budget.min_value_s([math.inf, 0.2, 0.05, 0.0]) == 0.2


@given(st.integers(0, 5), st.integers(0, 9), st.integers(0, 9))
def test_extended_text_reads_like_the_concatenation(length, start, stop):
    tokens, extension = [10, 11, 12, 13, 14], (7, 8)
    text, expected = ExtendedText(tokens, length, extension), [*tokens[:length], *extension]
    assert (list(text), text[start:stop]) == (expected, expected[start:stop])
