"""Every number that an option takes, alone and beside every other, is drawn by torch's sampler and by the kernels as a
plain calculation with the distribution says."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.sampler import NativeSampler
from paceline.sampling.batch_sampler import draw
from paceline.sampling.logits_processors import make_logits_processor
from paceline.sampling.sampler import Row, probabilities, processed_logits, sample
from paceline.sampling.truncation import candidate_tokens
from paceline.types import wire
from paceline.types.messages import Draft, SparseDistribution
from paceline.types.params import MIN_TEMPERATURE, SamplingParams, VerificationMode
from torch import Tensor

VOCAB = 150
LEAST, NEXT_TO_1 = math.ulp(0.0), math.nextafter(1, 0)
# The ends of each range, what float32 makes 0, and what is ordinary.
ENDS: dict[str, tuple[float, ...]] = {
    "temperature": (0, -0.0, LEAST, 1e-300, 1e-45, 1e-38, 1e-6, MIN_TEMPERATURE, 1e-3, 0.7, 100),
    "top_k": (1, 2, VOCAB - 1, VOCAB, 2**31),
    "top_p": (LEAST, 1e-45, 0.5, 0.9, NEXT_TO_1),
    "min_p": (LEAST, 1e-310, 1e-45, 0.1, NEXT_TO_1, 1),
    "repetition_penalty": (LEAST, 1e-38, 0.005, 1.3, 10),
    "presence_penalty": (-2, LEAST, 2),
    "frequency_penalty": (-2, -LEAST, 2),
    "logit_bias": (-100, LEAST, 100),
    "relaxed_acceptance": (LEAST, 1e-45, 0.5, 1),
    "seed": (0, 2**32, 2**64 - 1),
}
ranges = {
    "temperature": st.floats(0, 100) | st.floats(-12, 2).map(lambda power: 10**power),
    "top_k": st.integers(0, VOCAB + 1) | st.integers(0, 2**31),
    "top_p": st.floats(0, 1, exclude_min=True),
    "min_p": st.floats(0, 1) | st.floats(-320, 0).map(lambda power: 10**power),
    "repetition_penalty": st.floats(0, 10, exclude_min=True),
    "presence_penalty": st.floats(-2, 2),
    "frequency_penalty": st.floats(-2, 2),
    "logit_bias": st.floats(-100, 100),
    "relaxed_acceptance": st.floats(0, 1, exclude_min=True),
    "seed": st.integers(0, 2**64 - 1),
}
weights = st.floats(0, 1, exclude_min=True, width=32)


def _params(given_: dict[str, Any]) -> SamplingParams:
    biases = {"logit_bias": ((3, given_["logit_bias"]),)} if "logit_bias" in given_ else {}
    return SamplingParams(**(given_ | biases))


def _logits() -> Tensor:
    """Rows as models give them: neighbours in float32, of few bits, masked in both ways, and all alike."""
    rows = 3 * torch.randn(6, VOCAB, generator=torch.Generator().manual_seed(1))
    rows[1] = 20 + torch.arange(VOCAB) % 7 * 2.0**-19
    rows[2] = rows[2].to(torch.bfloat16)
    rows[3, 1::3] = -math.inf
    rows[4, ::2] = torch.finfo(torch.float32).min
    rows[5] = 0.0
    return rows


def _rows(params: SamplingParams) -> list[Row]:
    """One for each of the logits."""
    shaping = make_logits_processor(params, [1, 2, 3, 3, 4], prompt_len=2, vocab_size=VOCAB, eos=(9,))
    return [Row(params, place, 0, shaping.row() if shaping else None) for place in range(6)]


def _left(logits: Tensor, params: SamplingParams, slack: float) -> list[int]:
    """What top-k, top-p and min-p leave, likeliest first, of probabilities that may be off by ``slack``."""
    scores = logits.tolist()
    order = sorted(range(VOCAB), key=lambda token: (-scores[token], token))
    if params.greedy:
        return order[:1]
    weight = [math.exp((scores[token] - scores[order[0]]) / params.temperature) for token in order]
    weight = weight[: params.top_k or None]
    total, before, count = math.fsum(weight), 0.0, 0
    for each in weight:
        if params.top_p < 1 and count and before >= params.top_p * total * (1 + slack):
            break
        if params.min_p > 0 and each < params.min_p * (1 - slack) and count:
            break
        count, before = count + 1, before + each
    return order[:count]


def _relaxes(logits: Tensor, params: SamplingParams, left: list[int], draft: int) -> bool:
    """Whether relaxed acceptance may keep a draft."""
    if params.relaxed_acceptance is None or not (params.greedy or draft in left):
        return False
    behind = float(logits.max() - logits[draft]) / (params.temperature or 1)
    return behind <= 1e-4 - math.log(params.relaxed_acceptance)


def _check(all_params: Sequence[SamplingParams]) -> None:
    logits = torch.cat([_logits()] * len(all_params))
    rows = [row for params in all_params for row in _rows(params)]
    plain = [replace(row, params=replace(row.params, relaxed_acceptance=None)) for row in rows]
    drawn = sample(logits, plain)
    kernels = native.kernels(torch.float32, torch.device("cpu"))
    if kernels is not None:
        assert sample(logits, plain, NativeSampler(kernels)).tolist() == drawn.tolist()
    judged = draw(logits, [replace(row, draft=Draft(3)) for row in rows]).tokens
    for row, own, token, scores in zip(rows, drawn.tolist(), judged, logits, strict=True):
        left, params = processed_logits(scores, row), row.params
        most, least = (_left(left, params, slack) for slack in (1e-4, -1e-4))
        assert own in most, params
        assert float(left[own]) > -math.inf, params
        assert token == own or _relaxes(left, params, most, token), params
        if not params.greedy:
            kept = candidate_tokens(left, params).tolist()
            assert len(least) <= len(kept) <= len(most), params
            assert kept == most[: len(kept)], params


def test_every_two_ends_together() -> None:
    pairs = combinations([(field, value) for field, values in ENDS.items() for value in values], 2)
    _check([_params({one[0]: one[1], other[0]: other[1]}) for one, other in pairs if one[0] != other[0]])


@given(st.fixed_dictionaries({}, optional=ranges))
def test_all_numbers_in_any_company(options: dict[str, Any]) -> None:
    _check([_params(options)])


LEVELS = (0.0, 1e-45, 1e-38, 1.0, 1 + 2.0**-7, 20.0, 20 + 2.0**-19, 1e30, 3.3e38, -1.0, -1e30, -3.3e38, -math.inf)


@given(
    st.fixed_dictionaries({}, optional=ranges),
    st.lists(st.sampled_from(LEVELS), min_size=1, max_size=5).filter(lambda levels: max(levels) > -math.inf),
    st.sampled_from([1, 2, 127, 128, 129, 300]),
    st.integers(0, 2**32),
)
def test_kernels_and_torch_draw_the_same_of_any_logits(
    options: dict[str, Any], levels: list[float], vocab: int, seed: int
) -> None:
    """Ties, neighbours and the ends of what logits can be, over vocabularies of whole blocks and others."""
    which = torch.randint(len(levels), (20, vocab), generator=torch.Generator().manual_seed(seed))
    rows = [Row(replace(_params(options), relaxed_acceptance=None), place) for place in range(len(which))]
    for dtype in (torch.float32, torch.bfloat16):
        logits = torch.tensor(levels).to(dtype)[which]
        logits[:, seed % vocab] = max(levels)
        drawn = sample(logits, rows)
        assert bool((logits[range(len(rows)), drawn] > -math.inf).all())
        kernels = native.kernels(dtype, torch.device("cpu"))
        assert kernels is None or sample(logits, rows, NativeSampler(kernels)).tolist() == drawn.tolist()


@pytest.mark.parametrize("others", [{}, {"top_p": 0.9}, {"top_k": 5}, {"min_p": 0.1}, {"repetition_penalty": 1.2}])
def test_what_is_cold_enough_is_greedy(others: dict[str, Any]) -> None:
    greedy = sample(_logits(), _rows(SamplingParams(temperature=0, **others))).tolist()
    for temperature in (LEAST, 1e-300, 1e-45, 1e-9, math.nextafter(MIN_TEMPERATURE, 0)):
        for mode in VerificationMode:
            params = SamplingParams(temperature=temperature, verification_mode=mode, **others)
            assert params.greedy
            assert draw(_logits(), _rows(params)).tokens == greedy
    for alone in ({"top_k": 1}, {"top_p": LEAST}):
        for temperature in (MIN_TEMPERATURE, 0.7, 100):
            params = SamplingParams(**(others | {"temperature": temperature} | alone))
            assert sample(_logits(), _rows(params)).tolist() == greedy


@given(
    st.fixed_dictionaries({}, optional=ranges),
    st.dictionaries(st.integers(0, VOCAB + 1), weights, min_size=1, max_size=5),
    st.data(),
)
def test_rejection_draws_what_the_options_leave(
    options: dict[str, Any], sent: dict[int, float], data: st.DataObject
) -> None:
    """Whatever a draft was drawn from, and with whatever options."""
    params = _params(options | {"relaxed_acceptance": None, "verification_mode": VerificationMode.REJECTION})
    rows, total = _rows(params), math.fsum(sent.values())
    draft = Draft(
        data.draw(st.sampled_from(sorted(sent))),
        SparseDistribution(tuple(sent), tuple(weight / total for weight in sent.values())),
    )
    _check_rejection(rows, draft)


def _check_rejection(rows: Sequence[Row], draft: Draft) -> None:
    logits = _logits()
    proposed = draw(logits, [replace(row, proposes=True) for row in rows])
    judged = draw(logits, [replace(row, draft=draft) for row in rows]).tokens
    for row, scores, mine, token, given_ in zip(
        rows, logits, proposed.tokens, judged, proposed.distributions, strict=True
    ):
        left = processed_logits(scores, row)
        p = probabilities(left, row.params)
        assert float(p.sum()) == pytest.approx(1)
        assert p[token] > 0
        assert p[mine] > 0
        if given_ is not None:
            wire.from_distributions(wire.to_distributions([given_]), [mine])


def test_a_draft_that_cannot_come_is_not_accepted_for_want_of_another() -> None:
    """p is certain, and so is q up to the last bit: nothing is left of p - q."""
    params = SamplingParams(top_k=1, verification_mode=VerificationMode.REJECTION)
    _check_rejection(_rows(params), Draft(7, SparseDistribution((0, 7), (1.0, 1e-45))))
