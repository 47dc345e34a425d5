"""The batched sampler gives the native sampler's tokens without synchronising with the host."""

import math
import random

import numpy as np
import pytest
import torch
from paceline.common.types.params import MIN_TEMPERATURE, SamplingParams
from paceline.engine.sampling.device_sampler import MAX_PARTIAL_SORT, NUM_CANDIDATES, DeviceSampler
from paceline.engine.sampling.noise import BLOCK
from paceline.engine.sampling.sampler import Row, sample

from tests.support.fake_device import FAKE_DEVICE, FakeDeviceMode
from tests.support.host_syncs import host_syncs
from tests.support.operators import OperatorLog

PROMPT_LEN = 7
LARGE = 3 * NUM_CANDIDATES + 37
UNTRUNCATED = [{}, {"min_p": 0.05}, {"min_p": 1.0}, {"top_k": 2**31}]
PARTIAL_SORT = [{"top_k": 1}, {"top_k": 5}, {"top_k": MAX_PARTIAL_SORT}, {"top_k": 40, "top_p": 0.5, "min_p": 0.2}]
FULL_SORT = [{"top_p": 0.9}, {"top_p": 1e-9}, {"top_p": 0.5, "min_p": 0.01}, {"top_k": MAX_PARTIAL_SORT + 1}]
FILTERS = UNTRUNCATED + PARTIAL_SORT + FULL_SORT


def make_rows(count, filters=FILTERS, temperatures=(MIN_TEMPERATURE, 0.7, 1.0, 1.0, 100.0)):
    rng = random.Random(count)
    return [
        Row(
            SamplingParams(temperatures[i % len(temperatures)], seed=rng.getrandbits(64), **filters[i % len(filters)]),
            position=rng.randrange(100_000),
            choice=rng.randrange(4),
        )
        for i in range(count)
    ]


def normal(num_rows, vocab_size):
    return 3 * torch.randn(num_rows, vocab_size, generator=torch.Generator().manual_seed(vocab_size))


def make_inputs(sampler, rows):
    options = [
        sampler.encode(p.temperature, p.top_k, p.top_p, p.min_p, seed=p.seed, choice=row.choice, prompt_len=PROMPT_LEN)
        for row in rows
        for p in [row.params]
    ]
    return torch.tensor([row.position + PROMPT_LEN - 1 for row in rows]), np.arange(len(rows)), np.array(options)


def draw(logits, rows, sampler=None):
    sampler = sampler or DeviceSampler(logits.shape[1], torch.from_numpy)
    tokens = torch.full((len(rows),), -1)
    for index, sampled in sampler.sample(logits, *make_inputs(sampler, rows)):
        tokens[index] = sampled
    return tokens.tolist()


SHAPES = {
    "normal": lambda logits: logits,
    "ties": lambda logits: logits.round(),
    "flat": torch.zeros_like,
    # The bounds are loosest here: a block's minimum exponential rarely belongs to its only likely token.
    "one spike per block": lambda logits: torch.where(torch.arange(logits.shape[1]) % BLOCK == 5, 30.0, logits),
    "mostly masked": lambda logits: logits.masked_fill(logits < logits.topk(3).values[:, -1:], -math.inf),
    "far from zero": lambda logits: logits - 1e4,
}


@pytest.mark.parametrize("vocab_size", [50, 5 * BLOCK, LARGE])
@pytest.mark.parametrize("shape", SHAPES)
def test_tokens_equal_the_native_samplers(shape, vocab_size):
    rows = make_rows(36)
    logits = SHAPES[shape](normal(len(rows), vocab_size))
    assert draw(logits, rows) == sample(logits, rows).tolist()


def test_the_winner_is_found_among_more_equal_spikes_than_there_are_candidates():
    rows = make_rows(24, [{}], [1.0])
    logits = torch.where(torch.arange(128_256) % 16 == 3, 0.0, -20.0).expand(len(rows), -1)
    assert draw(logits, rows) == sample(logits, rows).tolist()


@pytest.mark.parametrize("options", [{"top_k": 3}, {"top_p": 0.3}, {"top_k": 6, "top_p": 0.5}])
def test_ties_at_the_cutoff_keep_the_lowest_ids(options):
    logits = torch.full((60, 2000), -math.inf)
    logits[:, 100::200] = 1.5
    assert set(draw(logits, make_rows(60, [options], [1.0]))) == {100, 300, 500}


def test_a_token_depends_neither_on_the_other_rows_nor_on_the_passes():
    rows = make_rows(25)
    logits = normal(len(rows), LARGE).bfloat16().float()
    together = draw(logits, rows)
    assert [draw(logits[i : i + 1], [row])[0] for i, row in enumerate(rows)] == together
    assert draw(logits, rows, DeviceSampler(LARGE, torch.from_numpy, max_pass_logits=3 * LARGE)) == together


@pytest.mark.parametrize("filters", [UNTRUNCATED, PARTIAL_SORT, FULL_SORT])
def test_broken_rows_yield_a_token_of_the_vocabulary_and_leave_other_rows_alone(filters):
    rows = make_rows(8, filters)
    logits = normal(len(rows), LARGE)
    logits[0], logits[1], logits[2, 9], logits[3, 9] = -math.inf, math.nan, math.nan, math.inf
    rows[4] = Row(rows[4].params, position=-3)  # within the prompt
    tokens = draw(logits, rows)
    assert all(0 <= token < LARGE for token in tokens)
    assert tokens[5:] == sample(logits[5:], rows[5:]).tolist()


def test_only_the_rows_that_need_it_are_sorted():
    rows = make_rows(30, [{"top_p": 0.9}, {"top_k": 5}, {"top_k": 9, "top_p": 0.9}, *[{}] * 7])
    with OperatorLog() as operators:
        draw(normal(30, LARGE), rows)
    assert operators.shapes("sort") == [(3, LARGE)]
    assert operators.shapes("topk") == [(6, LARGE), (30, LARGE)]  # top-k, then one race for all


def test_masks_change_only_their_own_rows_and_tokens():
    logits = normal(5, 21)
    allowed = (normal(3, 21) > 0).numpy()
    expected = logits.clone()
    expected[[4, 0, 2]] = logits[[4, 0, 2]].masked_fill(torch.from_numpy(~allowed), -math.inf)
    expected[[1, 1, 4], [0, 20, 3]] = -math.inf
    sampler = DeviceSampler(21, torch.from_numpy, max_pass_logits=2 * 21)
    sampler.allow_only(logits, [4, 0, 2], list(np.packbits(allowed, axis=1, bitorder="little")))
    sampler.forbid(logits, [1, 1, 4], [0, 20, 3])
    assert torch.equal(logits, expected)


def mask_and_sample(sampler, logits, inputs):
    sampler.forbid(logits, [0], [1])
    sampler.allow_only(logits, [1], [np.full(-(-logits.shape[1] // 8), 0x55, dtype=np.uint8)])
    return sampler.sample(logits, *inputs)


@pytest.mark.parametrize("filters", [UNTRUNCATED, PARTIAL_SORT, FULL_SORT, FILTERS[::3]])
def test_sampling_never_synchronises(filters):
    sampler = DeviceSampler(LARGE, torch.from_numpy)
    sampler.warm_up(1)
    logits, inputs = normal(4, LARGE), make_inputs(sampler, make_rows(4, filters))
    with host_syncs() as syncs:
        mask_and_sample(sampler, logits, inputs)
    assert syncs == []


def test_the_counter_sees_the_native_samplers_synchronisations():
    with host_syncs() as syncs:
        sample(normal(12, 300), make_rows(12))
    assert {"cpu", "nonzero", "index", "tensor", "to", "__getitem__", "_local_scalar_dense"} <= set(syncs)


def test_every_tensor_is_on_the_device():
    rows = make_rows(12)
    with FakeDeviceMode():
        sampler = DeviceSampler(2000, lambda array: torch.from_numpy(array).to(FAKE_DEVICE))
        positions, *on_host = make_inputs(sampler, rows)
        ((_, tokens),) = mask_and_sample(
            sampler, normal(12, 2000).to(FAKE_DEVICE), (positions.to(FAKE_DEVICE), *on_host)
        )
        assert tokens.device == FAKE_DEVICE


@pytest.fixture
def dynamo(monkeypatch):
    monkeypatch.delenv("TORCHDYNAMO_DISABLE", raising=False)
    yield
    torch.compiler.reset()


@pytest.mark.usefixtures("dynamo")
def test_the_warm_up_compiles_every_graph_and_they_give_the_same_tokens():
    graphs = []

    def backend(graph, _inputs):
        graphs.append(graph)
        return graph.forward

    sampler = DeviceSampler(LARGE, torch.from_numpy, compile_backend=backend)
    sampler.warm_up(5)
    assert len(graphs) == 3  # the race, and truncation after a partial and a full sort
    for count, filters in ((1, UNTRUNCATED), (1, FULL_SORT), (2, PARTIAL_SORT), (9, FILTERS), (24, FILTERS)):
        rows, logits = make_rows(count, filters, [1.0]), normal(count, LARGE)
        assert draw(logits, rows, sampler) == sample(logits, rows).tolist()
    assert len(graphs) == 3


@pytest.mark.usefixtures("dynamo")
def test_the_warm_up_discards_compiled_code_that_samples_other_tokens(caplog):
    def backend(graph, _inputs):
        return lambda *inputs: [output.roll(1, 0) for output in graph.forward(*inputs)]

    sampler = DeviceSampler(300, torch.from_numpy, compile_backend=backend)
    sampler.warm_up(8)
    assert "wrong tokens" in caplog.text
    rows, logits = make_rows(12), normal(12, 300)
    assert draw(logits, rows, sampler) == sample(logits, rows).tolist()


@pytest.mark.usefixtures("dynamo")
def test_ranks_fall_back_together_or_not_at_all():
    votes, faults = [], []

    def backend(graph, _inputs):
        def run(*inputs):
            if faults:
                raise RuntimeError(faults[0])
            return graph.forward(*inputs)

        return run

    def rank(others_compiled):
        sampler = DeviceSampler(300, torch.from_numpy, compile_backend=backend)
        sampler.warm_up(4, lambda vote: votes.append(vote) or (vote and others_compiled))
        return sampler

    compiled, outvoted = rank(True), rank(False)
    faults.append("launch failed")
    failed = rank(True)
    assert votes == [True, True, False]
    rows, logits = make_rows(12), normal(12, 300)
    assert draw(logits, rows, outvoted) == draw(logits, rows, failed) == sample(logits, rows).tolist()
    with pytest.raises(RuntimeError, match="launch failed"):
        draw(logits, rows, compiled)


@pytest.mark.usefixtures("dynamo")
def test_a_failing_compiler_is_reported_once_per_function_and_sampling_continues(caplog):
    def backend(_graph, _inputs):
        raise RuntimeError("no C compiler")

    sampler = DeviceSampler(300, torch.from_numpy, compile_backend=backend)
    rows, logits = make_rows(12), normal(12, 300)
    for _ in range(2):
        assert draw(logits, rows, sampler) == sample(logits, rows).tolist()
    assert ["no C compiler" in message for message in caplog.messages if "runs eagerly" in message] == [True, True]
