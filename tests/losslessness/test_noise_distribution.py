"""The two-level noise consists of independent Exp(1) variables, and the exponential race samples softmax exactly."""

import math

import pytest
import torch
from paceline.common.types.params import SamplingParams
from paceline.engine.sampling.noise import BLOCK, Noise
from paceline.engine.sampling.sampler import Row, probabilities, sample
from scipy import integrate, stats

DRAWS = 20_000


@pytest.mark.parametrize("bounds", [(0.1, 0.5, 0.2, 0.9), (1.0, 0.0, 2.0, 0.3), (0.7, 0.7, 0.7, 0.7)])
def test_a_minimum_plus_memoryless_excesses_gives_independent_exponentials(bounds: tuple[float, ...]) -> None:
    """Integrating over the minimum, whose index is uniform, gives P(E_1 > a_1, …, E_n > a_n) = exp(-Σ a)."""
    n = len(bounds)
    total = 0.0
    for argmin in range(n):

        def density(minimum: float, argmin: int = argmin) -> float:
            rest = sum(max(0.0, bound - minimum) for j, bound in enumerate(bounds) if j != argmin)
            return n * math.exp(-n * minimum) * math.exp(-rest) / n

        knots = sorted({bound for bound in bounds if bound > bounds[argmin]})
        for low, high in zip([bounds[argmin], *knots], [*knots, math.inf], strict=True):
            total += integrate.quad(density, low, high)[0]
    assert total == pytest.approx(math.exp(-sum(bounds)), abs=1e-9)


def _block(positions: int, seed: int = 7) -> torch.Tensor:
    """Noise of the first block at many positions: [positions, BLOCK]."""
    noise = Noise([seed] * positions, [0] * positions, list(range(positions)))
    rows = torch.arange(positions)
    minima, offsets = noise.block_minima(rows, torch.zeros_like(rows))
    return noise.exponentials(rows, torch.zeros_like(rows), minima, offsets)


def test_every_token_of_a_block_is_exponential() -> None:
    block = _block(2000)
    pvalues = [stats.kstest(block[:, token].numpy(), "expon").pvalue for token in range(BLOCK)]
    assert min(pvalues) > 1e-3 / BLOCK


def test_tokens_of_a_block_are_uncorrelated() -> None:
    block = _block(20_000)[:, :16].numpy().T
    ranks = stats.spearmanr(block, axis=1).statistic
    off_diagonal = ranks[~torch.eye(16, dtype=torch.bool).numpy()]
    assert abs(off_diagonal).max() < 5 / math.sqrt(20_000)


OPTIONS = {
    "plain": SamplingParams(seed=3),
    "warm": SamplingParams(seed=3, temperature=0.6),
    "top-k": SamplingParams(seed=3, top_k=4),
    "top-p": SamplingParams(seed=3, top_p=0.8),
    "min-p": SamplingParams(seed=3, min_p=0.2),
    "all": SamplingParams(seed=3, temperature=1.3, top_k=6, top_p=0.9, min_p=0.05),
}


@pytest.mark.parametrize("vocabulary", [5, 300])
@pytest.mark.parametrize("name", OPTIONS)
@torch.inference_mode()
def test_samples_follow_the_exact_distribution(name: str, vocabulary: int) -> None:
    """A chi-square test over one draw per position. The seed is fixed, so the test cannot be flaky."""
    params = OPTIONS[name]
    logits = 2 * torch.randn(vocabulary, generator=torch.Generator().manual_seed(vocabulary))
    draws = torch.cat(
        [
            sample(logits.expand(2000, -1), [Row(params, position) for position in range(start, start + 2000)])
            for start in range(0, DRAWS, 2000)
        ]
    )
    expected = probabilities(logits, params) * DRAWS
    counts = torch.bincount(draws, minlength=vocabulary).double()
    assert counts[expected == 0].sum() == 0
    frequent = expected >= 5
    observed = torch.cat([counts[frequent], counts[~frequent].sum()[None]])
    expected_bins = torch.cat([expected[frequent], expected[~frequent].sum()[None]])
    keep = expected_bins > 0
    if keep.sum() > 1:
        assert stats.chisquare(observed[keep].numpy(), expected_bins[keep].numpy()).pvalue > 1e-4
