"""The native sampler returns the same tokens as the torch sampler."""

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from paceline.common.types.params import SamplingParams
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.sampler import NativeSampler
from paceline.engine.sampling.logits_processors import LogitsProcessor
from paceline.engine.sampling.sampler import Row, probabilities, sample
from torch import Tensor

pytestmark = pytest.mark.multithreaded

DTYPES = [torch.float32, torch.bfloat16]
ROWS = 40


@pytest.fixture(params=DTYPES, ids=str)
def sampler(request: pytest.FixtureRequest) -> NativeSampler:
    kernels = native.kernels(request.param, torch.device("cpu"))
    if kernels is None:
        pytest.skip("no kernels on this machine")
    return NativeSampler(kernels)


def random_logits(sampler: NativeSampler, vocab: int, spread: float, seed: int) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    dtype = sampler._kernels.dtype
    return (torch.randn(ROWS, vocab, generator=generator) * spread).to(dtype)


def make_rows(temperature: float) -> list[Row]:
    seeds = [2**64 - 1 - 977 * i for i in range(ROWS)]
    params = [SamplingParams(temperature=temperature, seed=seed) for seed in seeds]
    return [Row(sampling, position=31 * i, choice=i % 5) for i, sampling in enumerate(params)]


@pytest.mark.parametrize("temperature", [0.0, 0.3, 1.0, 4.0])
@pytest.mark.parametrize(
    ("vocab", "spread"), [(1, 1.0), (100, 1.0), (128, 3.0), (1000, 0.0), (5003, 2.0), (40_000, 5.0)]
)
def test_matches_torch(sampler: NativeSampler, vocab: int, spread: float, temperature: float) -> None:
    logits, rows = random_logits(sampler, vocab, spread, seed=vocab), make_rows(temperature)
    assert sample(logits, rows, sampler).tolist() == sample(logits, rows).tolist()


TRUNCATIONS = [  # top-k, top-p, min-p
    (1, 1.0, 0.0), (7, 1.0, 0.0), (5000, 1.0, 0.0), (0, 0.05, 0.0), (0, 0.95, 0.0), (0, 1.0, 0.02), (0, 1.0, 0.5),
    (20, 0.8, 0.0), (500, 0.95, 0.0), (20, 1.0, 0.1), (0, 0.9, 0.05), (30, 0.9, 0.1),
    (500, 0.9, 0.3), (4, 0.6, 0.5), (5000, 0.5, 0.02),
]  # fmt: skip


@pytest.mark.parametrize("options", TRUNCATIONS, ids=str)
@pytest.mark.parametrize(("vocab", "spread"), [(1, 1.0), (128, 3.0), (1000, 0.0), (5003, 2.0)])
def test_matches_torch_with_truncation(
    sampler: NativeSampler, vocab: int, spread: float, options: tuple[int, float, float]
) -> None:
    logits = random_logits(sampler, vocab, spread, seed=vocab)
    logits[::7, : vocab // 2] = -math.inf
    top_k, top_p, min_p = options
    for temperature in (0.4, 1.0):
        rows = [
            replace(row, params=replace(row.params, top_k=top_k, top_p=top_p, min_p=min_p))
            for row in make_rows(temperature)
        ]
        assert sample(logits, rows, sampler).tolist() == sample(logits, rows).tolist()


@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    vocab=st.sampled_from([17, 129, 1500]),
    spread=st.sampled_from([0.3, 1.0, 8.0]),
    grain=st.sampled_from([2**-12, 0.25, 2.0]),
    masked_below=st.sampled_from([-math.inf, 0.0, 3.0]),
    params=st.builds(
        SamplingParams,
        temperature=st.sampled_from([1e-5, 0.1, 0.7, 1.0, 100.0]),
        top_k=st.sampled_from([0, 0, 1, 2, 11, 128, 1499]),
        top_p=st.sampled_from([1.0, 0.013, 0.51, 0.93, 0.9999]),
        min_p=st.sampled_from([0.0, 0.0, 0.05, 1.0]),
        seed=st.integers(0, 2**32),
    ),
)
def test_matches_torch_with_ties_and_masks(
    sampler: NativeSampler, *, vocab: int, spread: float, grain: float, masked_below: float, params: SamplingParams
) -> None:
    logits = (random_logits(sampler, vocab, spread, params.seed)[:12] / grain).round() * grain
    logits[logits < masked_below] = -math.inf
    logits[:, -1] = 0
    rows = [Row(params, position) for position in range(len(logits))]
    assert sample(logits, rows, sampler).tolist() == sample(logits, rows).tolist()


@pytest.mark.parametrize("top_k", [0, 900])
def test_top_p_is_exact_when_the_winner_is_on_its_border(sampler: NativeSampler, top_k: int) -> None:
    for seed, logits in enumerate(random_logits(sampler, 1000, 0.5, seed=8).split(1)):
        params = SamplingParams(top_k=top_k, seed=seed)
        winner = int(sample(logits, [Row(params, 0)]))
        weights, ranked = probabilities(logits[0], params).sort(descending=True, stable=True)
        if mass_above := float(weights[: ranked.tolist().index(winner)].sum()):
            for margin in (-1e-5, 1e-5):
                row = Row(replace(params, top_p=mass_above + margin), 0)
                assert (int(sampler(logits, [row])) == winner) == (margin > 0)


@pytest.mark.parametrize("options", [{"top_k": 20, "top_p": 0.95}, {"top_k": 3000}, {"top_p": 0.6}], ids=str)
def test_matches_torch_on_a_large_vocabulary(sampler: NativeSampler, options: dict[str, Any]) -> None:
    flat = torch.randn(248_077, generator=torch.Generator().manual_seed(9))
    logits = torch.stack([flat, 3 * flat, 6 * flat]).to(sampler._kernels.dtype)
    rows = [Row(SamplingParams(seed=seed, **options), 0) for seed in range(len(logits))]
    assert sample(logits, rows, sampler).tolist() == sample(logits, rows).tolist()


def test_rows_with_logit_processors_use_the_kernel(sampler: NativeSampler) -> None:
    logits = random_logits(sampler, 3000, 2.0, seed=6)
    params = SamplingParams(temperature=0.8, top_p=0.9, repetition_penalty=1.3)
    logits_processor = LogitsProcessor(
        params, (1, 2, 3, 5, 700, 2999), prompt_len=3, vocab_size=3000, stop_token_ids=()
    )
    rows = [
        Row(replace(params, seed=i), i, logits_processor=logits_processor.row() if i % 2 else None) for i in range(ROWS)
    ]
    sampled: list[Tensor] = []

    def recording(batch: Tensor, batch_rows: Sequence[Row]) -> Tensor:
        sampled.append(batch)
        return sampler(batch, batch_rows)

    assert sample(logits, rows, recording).tolist() == sample(logits, rows).tolist()
    assert sum(map(len, sampled)) == ROWS


def test_matches_torch_with_masked_tokens(sampler: NativeSampler) -> None:
    logits, rows = random_logits(sampler, 700, 1.0, seed=3), make_rows(1.0)
    logits[:, 5:] = -math.inf
    sampled = sample(logits, rows, sampler)
    assert sampled.tolist() == sample(logits, rows).tolist()
    assert set(sampled.tolist()) == set(range(5))


def test_mixed_sampling_options_in_one_batch(sampler: NativeSampler) -> None:
    logits, rows = random_logits(sampler, 3000, 2.0, seed=4), make_rows(1.0)
    for i in range(0, ROWS, 3):
        rows[i] = Row(SamplingParams(top_k=3, seed=i), i)
    for i in range(1, ROWS, 3):
        rows[i] = Row(SamplingParams(temperature=0), i)
    assert sample(logits, rows, sampler).tolist() == sample(logits, rows).tolist()


@pytest.mark.parametrize("broken", [math.nan, math.inf, "all masked"])
@pytest.mark.parametrize("temperature", [0.0, 1.0])
def test_non_finite_logits_raise(sampler: NativeSampler, broken: float | str, temperature: float) -> None:
    logits = random_logits(sampler, 300, 1.0, seed=5)
    if isinstance(broken, str):
        logits[7] = -math.inf
    else:
        logits[7, 130] = broken
    with pytest.raises(FloatingPointError, match="the model is broken"):
        sample(logits, make_rows(temperature), sampler)
