"""A verifier's step samples no row after a rejected draft."""

import math

import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from paceline.common.types.messages import Draft, SparseDistribution
from paceline.common.types.params import SamplingParams
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.probe import GREEDY
from paceline.engine.sampling.acceptance import count_accepted
from paceline.engine.sampling.sampler import NO_TOKEN, sample
from paceline.engine.step_output import draw

PREFILL = Slice("prefill", 0, (1, 0), 0, GREEDY, 9)


@settings(max_examples=25, deadline=None)
@given(
    chains=st.lists(st.lists(st.integers(0, 1), max_size=4), min_size=1, max_size=4),
    seed=st.integers(0, 999),
    distribution=st.sampled_from([None, SparseDistribution((0, 1), (0.5, 0.5))]),
    relaxed=st.sampled_from([None, 0.5]),
)
def test_the_committed_tokens_are_those_of_sampling_every_row(chains, seed, distribution, relaxed):
    params = SamplingParams(seed=seed, top_p=0.95, relaxed_acceptance=relaxed)
    slices = []
    for index, chain in enumerate(chains):
        drafts = tuple(Draft(token, distribution) for token in chain)
        slices.append(Slice(str(index), 0, (1, 0, *chain), len(chain) + 1, params, 2, drafts=drafts))
    plan = StepPlan(1, (PREFILL, *slices))
    logits = torch.randn(sum(piece.samples for piece in slices), 2, generator=torch.Generator().manual_seed(seed))
    expected = [()]
    for chain, samples in zip(chains, draw(plan, logits).samples[1:], strict=True):
        accepted = count_accepted(chain, samples)
        expected.append(samples[: accepted + 1] + (NO_TOKEN,) * (len(chain) - accepted))
    assert list(draw(plan, logits, until_rejection=True).samples) == expected


def greedy_plan(*chains):
    slices = [Slice(str(index), 0, (0, *chain), len(chain) + 1, GREEDY, 1) for index, chain in enumerate(chains)]
    return StepPlan(1, tuple(slices))


def test_each_draft_position_is_one_batch_of_the_slices_that_reach_it():
    batches = []

    def recording(logits, rows):
        batches.append([row.position for row in rows])
        return sample(logits, rows)

    draw(greedy_plan((0, 1, 0), (1, 0), (), (0, 0)), torch.zeros(11, 2), recording, until_rejection=True)
    assert batches == [[0, 0, 0, 0], [1, 1], [2]]


def test_a_broken_row_fails_its_slice_only_if_it_is_reached():
    logits = torch.zeros(6, 2)
    logits[[1, 4]] = math.nan
    result = draw(greedy_plan((0, 0), (1, 0)), logits, until_rejection=True)
    assert result.samples == ((0, NO_TOKEN, NO_TOKEN),) * 2
    assert [type(error) for error in result.errors] == [FloatingPointError, type(None)]
