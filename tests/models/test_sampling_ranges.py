"""The torch and native samplers match a plain reference over each option's whole range, alone and combined."""

import math
from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from paceline.common.types import wire
from paceline.common.types.messages import Draft, SparseDistribution
from paceline.common.types.params import MIN_TEMPERATURE, SamplingParams, VerificationMode
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.sampler import NativeSampler
from paceline.engine.sampling.batch_sampler import draw
from paceline.engine.sampling.logits_processors import make_logits_processor
from paceline.engine.sampling.sampler import Row, probabilities, processed_logits, sample
from paceline.engine.sampling.truncation import candidate_tokens
from torch import Tensor

VOCAB = 150
MIN_FLOAT, NEXT_TO_1 = math.ulp(0.0), math.nextafter(1, 0)
# The limits of each range, values that underflow in float32, and typical values.
EDGE_VALUES: dict[str, tuple[float, ...]] = {
    "temperature": (0, -0.0, MIN_FLOAT, 1e-300, 1e-45, 1e-38, 1e-6, MIN_TEMPERATURE, 1e-3, 0.7, 100),
    "top_k": (1, 2, VOCAB - 1, VOCAB, 2**31),
    "top_p": (MIN_FLOAT, 1e-45, 0.5, 0.9, NEXT_TO_1),
    "min_p": (MIN_FLOAT, 1e-310, 1e-45, 0.1, NEXT_TO_1, 1),
    "repetition_penalty": (MIN_FLOAT, 1e-38, 0.005, 1.3, 10),
    "presence_penalty": (-2, MIN_FLOAT, 2),
    "frequency_penalty": (-2, -MIN_FLOAT, 2),
    "logit_bias": (-100, MIN_FLOAT, 100),
    "relaxed_acceptance": (MIN_FLOAT, 1e-45, 0.5, 1),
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


def _params(options: dict[str, Any]) -> SamplingParams:
    biases = {"logit_bias": ((3, options["logit_bias"]),)} if "logit_bias" in options else {}
    return SamplingParams(**(options | biases))


def _logits() -> Tensor:
    """Return realistic rows: random, adjacent float32 values, bfloat16, masked in two ways, and all equal."""
    rows = 3 * torch.randn(6, VOCAB, generator=torch.Generator().manual_seed(1))
    rows[1] = 20 + torch.arange(VOCAB) % 7 * 2.0**-19
    rows[2] = rows[2].to(torch.bfloat16)
    rows[3, 1::3] = -math.inf
    rows[4, ::2] = torch.finfo(torch.float32).min
    rows[5] = 0.0
    return rows


def _rows(params: SamplingParams) -> list[Row]:
    """Return one Row for each row of ``_logits()``."""
    processor = make_logits_processor(params, [1, 2, 3, 3, 4], prompt_len=2, vocab_size=VOCAB, eos=(9,))
    return [Row(params, position, 0, processor.row() if processor else None) for position in range(6)]


def _reference_candidates(logits: Tensor, params: SamplingParams, slack: float) -> list[int]:
    """Return the tokens that top-k, top-p and min-p keep, likeliest first, with thresholds relaxed by ``slack``."""
    scores = logits.tolist()
    order = sorted(range(VOCAB), key=lambda token: (-scores[token], token))
    if params.greedy:
        return order[:1]
    weight = [math.exp((scores[token] - scores[order[0]]) / params.temperature) for token in order]
    weight = weight[: params.top_k or None]
    total, cumulative, count = math.fsum(weight), 0.0, 0
    for token_weight in weight:
        if params.top_p < 1 and count and cumulative >= params.top_p * total * (1 + slack):
            break
        if params.min_p > 0 and token_weight < params.min_p * (1 - slack) and count:
            break
        count, cumulative = count + 1, cumulative + token_weight
    return order[:count]


def _relaxed_accepts(logits: Tensor, params: SamplingParams, candidates: list[int], draft: int) -> bool:
    """Whether relaxed acceptance may keep a draft."""
    if params.relaxed_acceptance is None or not (params.greedy or draft in candidates):
        return False
    logit_gap = float(logits.max() - logits[draft]) / (params.temperature or 1)
    return logit_gap <= 1e-4 - math.log(params.relaxed_acceptance)


def _check(all_params: Sequence[SamplingParams]) -> None:
    logits = torch.cat([_logits()] * len(all_params))
    rows = [row for params in all_params for row in _rows(params)]
    plain = [replace(row, params=replace(row.params, relaxed_acceptance=None)) for row in rows]
    samples = sample(logits, plain)
    kernels = native.kernels(torch.float32, torch.device("cpu"))
    if kernels is not None:
        assert sample(logits, plain, NativeSampler(kernels)).tolist() == samples.tolist()
    verified = draw(logits, [replace(row, draft=Draft(3)) for row in rows]).tokens
    for row, sampled, token, scores in zip(rows, samples.tolist(), verified, logits, strict=True):
        processed, params = processed_logits(scores, row), row.params
        upper_bound, lower_bound = (_reference_candidates(processed, params, slack) for slack in (1e-4, -1e-4))
        assert sampled in upper_bound, params
        assert float(processed[sampled]) > -math.inf, params
        assert token == sampled or _relaxed_accepts(processed, params, upper_bound, token), params
        if not params.greedy:
            candidates = candidate_tokens(processed, params).tolist()
            assert len(lower_bound) <= len(candidates) <= len(upper_bound), params
            assert candidates == upper_bound[: len(candidates)], params


def test_every_pair_of_edge_values() -> None:
    pairs = combinations([(field, value) for field, values in EDGE_VALUES.items() for value in values], 2)
    _check([_params({one[0]: one[1], other[0]: other[1]}) for one, other in pairs if one[0] != other[0]])


@given(st.fixed_dictionaries({}, optional=ranges))
def test_random_combinations_of_options(options: dict[str, Any]) -> None:
    _check([_params(options)])


LOGIT_VALUES = (0.0, 1e-45, 1e-38, 1.0, 1 + 2.0**-7, 20.0, 20 + 2.0**-19, 1e30, 3.3e38, -1.0, -1e30, -3.3e38, -math.inf)


@given(
    st.fixed_dictionaries({}, optional=ranges),
    st.lists(st.sampled_from(LOGIT_VALUES), min_size=1, max_size=5).filter(lambda levels: max(levels) > -math.inf),
    st.sampled_from([1, 2, 127, 128, 129, 300]),
    st.integers(0, 2**32),
)
def test_native_and_torch_samplers_agree_on_any_logits(
    options: dict[str, Any], levels: list[float], vocab: int, seed: int
) -> None:
    """Covers ties, adjacent floats and extreme logits, with vocabularies that do and do not fill whole blocks."""
    level_indices = torch.randint(len(levels), (20, vocab), generator=torch.Generator().manual_seed(seed))
    rows = [Row(replace(_params(options), relaxed_acceptance=None), position) for position in range(len(level_indices))]
    for dtype in (torch.float32, torch.bfloat16):
        logits = torch.tensor(levels).to(dtype)[level_indices]
        logits[:, seed % vocab] = max(levels)
        samples = sample(logits, rows)
        assert bool((logits[range(len(rows)), samples] > -math.inf).all())
        kernels = native.kernels(dtype, torch.device("cpu"))
        assert kernels is None or sample(logits, rows, NativeSampler(kernels)).tolist() == samples.tolist()


@pytest.mark.parametrize("others", [{}, {"top_p": 0.9}, {"top_k": 5}, {"min_p": 0.1}, {"repetition_penalty": 1.2}])
def test_tiny_temperatures_and_single_candidates_are_greedy(others: dict[str, Any]) -> None:
    greedy = sample(_logits(), _rows(SamplingParams(temperature=0, **others))).tolist()
    for temperature in (MIN_FLOAT, 1e-300, 1e-45, 1e-9, math.nextafter(MIN_TEMPERATURE, 0)):
        for mode in VerificationMode:
            params = SamplingParams(temperature=temperature, verification_mode=mode, **others)
            assert params.greedy
            assert draw(_logits(), _rows(params)).tokens == greedy
    for truncation in ({"top_k": 1}, {"top_p": MIN_FLOAT}):
        for temperature in (MIN_TEMPERATURE, 0.7, 100):
            params = SamplingParams(**(others | {"temperature": temperature} | truncation))
            assert sample(_logits(), _rows(params)).tolist() == greedy


@given(
    st.fixed_dictionaries({}, optional=ranges),
    st.dictionaries(st.integers(0, VOCAB + 1), weights, min_size=1, max_size=5),
    st.data(),
)
def test_rejection_sampling_returns_only_tokens_that_the_options_allow(
    options: dict[str, Any], draft_weights: dict[int, float], data: st.DataObject
) -> None:
    """Holds for any draft distribution and any sampling options."""
    params = _params(options | {"relaxed_acceptance": None, "verification_mode": VerificationMode.REJECTION})
    rows, total = _rows(params), math.fsum(draft_weights.values())
    draft = Draft(
        data.draw(st.sampled_from(sorted(draft_weights))),
        SparseDistribution(tuple(draft_weights), tuple(weight / total for weight in draft_weights.values())),
    )
    _check_rejection(rows, draft)


def _check_rejection(rows: Sequence[Row], draft: Draft) -> None:
    logits = _logits()
    proposed = draw(logits, [replace(row, proposes=True) for row in rows])
    verified = draw(logits, [replace(row, draft=draft) for row in rows]).tokens
    for row, scores, proposal, token, distribution in zip(
        rows, logits, proposed.tokens, verified, proposed.distributions, strict=True
    ):
        processed = processed_logits(scores, row)
        p = probabilities(processed, row.params)
        assert float(p.sum()) == pytest.approx(1)
        assert p[token] > 0
        assert p[proposal] > 0
        if distribution is not None:
            wire.from_distributions(wire.to_distributions([distribution]), [proposal])


def test_a_zero_probability_draft_is_rejected_even_if_the_residual_is_empty() -> None:
    """p is a point mass and q equals it up to rounding, so the residual p - q is empty."""
    params = SamplingParams(top_k=1, verification_mode=VerificationMode.REJECTION)
    _check_rejection(_rows(params), Draft(7, SparseDistribution((0, 7), (1.0, 1e-45))))
