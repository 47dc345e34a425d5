"""The draft loop on a simulated device proposes what the step-wise loop proposes on the CPU, with one host copy."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from paceline.common.types.params import SamplingParams, VerificationMode
from paceline.drafters.interface import DraftRequest
from paceline.drafters.model import ModelDrafter
from paceline.engine.chains import ChainBatch
from paceline.engine.interface import DraftSequence, Slice, StepPlan
from paceline.engine.prepare import TorchOptions
from paceline.engine.sampling.alternatives import runners_up_of
from paceline.engine.torch_engine import TorchEngine
from paceline.speculation.pricing import FREE, Prices

from tests.models.engine_tiny import GREEDY, VOCAB, configs, random_tokens, tiny_model
from tests.support.fake_device import CPU, FAKE_DEVICE, FakeDeviceMode
from tests.unit.draft.draft_kit import session
from tests.unit.draft.tree_kit import Trees, paths_of

SEEDED = SamplingParams(temperature=0.8, seed=2**40 + 1)
PLAIN = (
    GREEDY,
    SEEDED,
    SamplingParams(temperature=0.3, top_k=40, top_p=0.7, min_p=0.01, seed=3),
    replace(SEEDED, stop_token_ids=tuple(range(0, VOCAB, 5))),
)
STEPWISE = (replace(SEEDED, repetition_penalty=1.5), replace(SEEDED, verification_mode=VerificationMode.REJECTION))
LENGTHS = (3, 6, 1, 6, 4, 2)
COSTLY_ROWS = Prices(token_s=1e9, rows_s=(5e7,))  # only verification costs anything
STEP_S = 1e3  # far above real step times, which therefore play no part


class FixedCostEngine(TorchEngine):
    def cost_curve(self):
        return ((1, STEP_S), (512, STEP_S))


@pytest.fixture(autouse=True)
def torch_backend(monkeypatch):
    monkeypatch.setenv("PACELINE_KERNELS", "torch")


def make_engine(device, name="llama", change=lambda model: None):
    model = tiny_model(configs()[name], torch.float32)
    change(model)
    options = TorchOptions(kv_tokens=1024, row_tile=16, device=str(device))
    return FixedCostEngine(model, model_id="tiny", fingerprint="tiny", options=options)


def open_sessions(drafter, samplings):
    """The texts grow across pages and, for the second, across a KV block."""
    lengths = (1, 122, 14, 30, 5, 9)
    sessions = [
        session(str(n), random_tokens(n, lengths[n]), sampling=sampling, choice=n)
        for n, sampling in enumerate(samplings)
    ]
    for state in sessions:
        drafter.open(state)
    while drafter.prefill_pending:
        drafter.prefill()
    return sessions


def run_round(drafter, sessions, accepted, prices=FREE):
    pairs = zip(sessions, LENGTHS, strict=False)
    proposals = drafter.propose([DraftRequest(one.session_id, len(one.tokens), k, prices=prices) for one, k in pairs])
    for state, proposal in zip(sessions, proposals, strict=True):
        state.tokens.extend([*proposal.tokens[:accepted], 7])
    return proposals


def run_rounds(engine, samplings, prices):
    drafter = ModelDrafter(engine)
    sessions = open_sessions(drafter, samplings)
    proposals = [run_round(drafter, sessions, accepted, prices) for accepted in (6, 0, 2, 6)]
    engine.check_integrity()
    return proposals


@pytest.mark.parametrize(
    ("name", "samplings", "prices"),
    [("llama", PLAIN + STEPWISE, FREE), ("gemma2", PLAIN, FREE), ("llama", PLAIN, COSTLY_ROWS)],
)
def test_the_device_loop_proposes_what_the_stepwise_loop_does(name, samplings, prices):
    expected = run_rounds(make_engine(CPU, name), samplings, prices)
    lengths = [[len(proposal.tokens) for proposal in proposals] for proposals in expected]
    assert min(row[3] for row in lengths) < LENGTHS[3]  # a stop token
    assert 0 < lengths[0][1] < LENGTHS[1] if prices.token_s else lengths[0][1] == LENGTHS[1]
    with FakeDeviceMode():
        assert run_rounds(make_engine(FAKE_DEVICE, name), samplings, prices) == expected


@pytest.mark.parametrize("name", ["llama", "qwen3"])
def test_a_round_waits_for_the_device_once(name):
    with FakeDeviceMode() as mode:
        drafter = ModelDrafter(make_engine(FAKE_DEVICE, name))
        sessions = open_sessions(drafter, PLAIN)
        for accepted in (6, 1):  # the second round needs new pages
            mode.synchronisations.clear()
            assert len(run_round(drafter, sessions, accepted)[1].tokens) == 6
            assert mode.synchronisations == ["tolist"]


@pytest.mark.parametrize(
    ("limit", "length"), [({"budget_s": 2.5 * STEP_S}, 2), ({"prices": Prices(token_s=3 * STEP_S)}, 3), ({}, 8)]
)
def test_the_number_of_steps_follows_the_deadline_and_the_prices(limit, length):
    with FakeDeviceMode():
        drafter = ModelDrafter(make_engine(FAKE_DEVICE))
        open_sessions(drafter, [SEEDED])
        (proposal,) = drafter.propose([DraftRequest("0", 1, 8, **limit)])
    assert len(proposal.tokens) == length


def test_logits_that_are_not_finite_fail_their_own_session_only():
    def break_token(model):
        model.get_input_embeddings().weight.data[VOCAB - 1] = torch.nan

    with FakeDeviceMode():
        drafter = ModelDrafter(make_engine(FAKE_DEVICE, change=break_token))
        sessions = open_sessions(drafter, [GREEDY, SEEDED, SEEDED])
        for state in sessions[::2]:
            state.tokens.append(VOCAB - 1)
        assert [len(proposal.tokens) for proposal in run_round(drafter, sessions, 0)] == [0, 6, 0]


def test_a_pass_of_drafting_ahead_waits_for_the_device_once():
    with FakeDeviceMode() as mode:
        trees = Trees(ModelDrafter(make_engine(FAKE_DEVICE)))
        for state in open_sessions(trees.drafter, [GREEDY, GREEDY]):
            trees.request(state)
        trees.step()
        mode.synchronisations.clear()
        trees.step()
        assert mode.synchronisations == ["tolist"]
    assert [len(paths_of(tree)[0]) for tree in trees.latest.values()] == [6, 6]


def test_chains_equal_single_steps_and_longer_ones_wait_no_more_often():
    prompts = [(4, 5, 6), (7,), (8, 9)]
    sequences = [DraftSequence(str(n), PLAIN[n], len(prompt), n, 0, []) for n, prompt in enumerate(prompts)]
    waits = []
    with FakeDeviceMode() as mode:
        engine = make_engine(FAKE_DEVICE)
        loop = engine.draft_loop()
        assert all(engine.reserve(one.session_id, 16) for one in sequences)
        for lengths in ((1, 1, 1), (1, 1, 1), (2, 5, 4)):
            columns = map(np.array, ((0, 0, 0), (3, 1, 2), range(4, 10), lengths))
            mode.synchronisations.clear()
            finish = loop.start(ChainBatch(sequences, *columns, max(lengths), 2), lambda: 0.0)
            assert not mode.synchronisations
            chains = finish()
            waits.append(list(mode.synchronisations))
    assert waits[1] == waits[2]
    reference = make_engine(CPU)
    assert reference.reserve("s", 16)
    for n, (prompt, length) in enumerate(zip(prompts, lengths, strict=True)):
        tokens = chains.tokens[n, :length].tolist()
        whole = Slice("s", 0, (*prompt, *tokens[:-1]), length, PLAIN[n], len(prompt), n, alternatives=3)
        result = reference.step(StepPlan(0, (whole,)))
        assert list(result.samples[0]) == tokens
        for step, token in enumerate(tokens):
            pairs = zip(chains.runners_up[n, step].tolist(), chains.odds[n, step].tolist(), strict=True)
            expected = dict(runners_up_of(result.distributions[0][step], token))
            assert {other: odds for other, odds in pairs if odds} == pytest.approx(expected, rel=1e-3)
