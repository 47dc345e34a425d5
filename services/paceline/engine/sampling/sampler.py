"""The seeded sampler shared by the target and the drafters.

Logits processors run first (``logits_processors``), then top-k, top-p and min-p truncate softmax(logits / temperature)
(``truncation``). The token is ``argmax(logit / T - log E)`` over the remaining candidates, with E from ``noise``.
Greedy sampling is the same rule without noise. Ties go to the lowest token id.

Sampling is batch-invariant: every reduction whose rounding could depend on other rows runs per row.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from paceline.common.types import messages
from paceline.common.types.params import SamplingParams
from paceline.engine.sampling.logits_processors import RowLogitsProcessor
from paceline.engine.sampling.noise import BLOCK, STREAM_TARGET, Noise
from paceline.engine.sampling.truncation import candidate_tokens, truncates

NO_TOKEN = -1  # returned instead of a token id when every token is masked
NOT_FINITE = "logits: expected no NaN and a finite maximum in every row; the model is broken"
SAMPLER_VERSION = messages.SAMPLER_VERSION

_FIRST_BLOCKS = 4  # blocks evaluated in the first pass, which almost always finds the winner
_MARGIN = 1e-9  # far above the float64 rounding of bounds and scores, far below any gap that matters


@dataclass(frozen=True, slots=True)
class Row:
    """The sampling parameters and noise coordinates of one row of logits."""

    params: SamplingParams
    position: int  # output position of the token to draw; 0 is the first generated token
    choice: int = 0
    logits_processor: RowLogitsProcessor | None = None  # None leaves the logits unchanged
    draft: messages.Draft | None = None  # to verify by rejection sampling or relaxed acceptance
    proposes: bool = False  # sample a draft token for rejection mode

    @property
    def truncated(self) -> bool:
        return truncates(self.params)


SampleFn = Callable[[Tensor, Sequence[Row]], Tensor]
FastSampler = SampleFn  # matches ``sample`` up to rounding; must accept float32 as well as the model's dtype


def sample(logits: Tensor, rows: Sequence[Row], fast: FastSampler | None = None) -> Tensor:
    """Sample one token per row.

    Args:
        logits: [R, V], any float type and device.
        fast: An optional faster implementation, called on processed logits.

    Returns:
        int64 [R] on the CPU, with NO_TOKEN where every token is masked.

    Raises:
        FloatingPointError: A row's raw logits contain NaN or no finite value.
    """
    if logits.shape[0] != len(rows):
        raise ValueError(f"rows: expected {logits.shape[0]}, one per row of logits, got {len(rows)}")
    out = torch.empty(len(rows), dtype=torch.int64)
    if not rows:
        return out
    if any(row.logits_processor is not None for row in rows):
        return _sample_processed(logits, rows, fast)
    if fast is not None:
        return fast(logits, rows)
    truncated = [i for i, row in enumerate(rows) if not row.params.greedy and row.truncated]
    greedy = [i for i, row in enumerate(rows) if row.params.greedy]
    untruncated = [i for i, row in enumerate(rows) if not row.params.greedy and not row.truncated]
    groups: list[tuple[list[int], SampleFn]] = [
        (truncated, _sample_truncated),
        (greedy, _sample_greedy),
        (untruncated, _sample_untruncated),
    ]
    for indices, draw in groups:
        if len(indices) == len(rows):  # the usual case, without a copy of the logits
            return draw(logits, rows)
        if indices:
            out[indices] = draw(logits[indices], [rows[i] for i in indices])
    return out


def processed_logits(logits: Tensor, row: Row) -> Tensor:
    """Apply the row's logits processor to logits [V]. The result is float32, all -inf if every token is masked."""
    return logits.to(torch.float32) if row.logits_processor is None else row.logits_processor.apply(logits)


def process_rows(logits: Tensor, rows: Sequence[Row], indices: Sequence[int]) -> tuple[list[int], Tensor, list[Row]]:
    """Apply the logits processors of the rows at ``indices``, which must not be empty.

    Returns:
        For the n rows that still have a candidate: their indices, logits [n, V], and rows with the processor removed.

    Raises:
        FloatingPointError: A row's raw logits contain NaN or no finite value.
    """
    require_finite(logits[indices].amax(dim=1))
    live_logits = torch.stack([processed_logits(logits[i], rows[i]) for i in indices])
    live_indices = torch.nonzero(live_logits.amax(dim=1) > -math.inf).squeeze(1).tolist()
    found = [indices[i] for i in live_indices]
    return found, live_logits[live_indices], [replace(rows[i], logits_processor=None) for i in found]


def probabilities(logits: Tensor, params: SamplingParams) -> Tensor:
    """Return the exact sampling distribution of processed logits [V] as float64 [V]; the reference in tests."""
    out = torch.zeros(logits.shape[0], dtype=torch.float64, device=logits.device)
    if params.greedy:
        out[int(_lowest_argmax(logits[None])[0])] = 1.0
        return out
    if not truncates(params):
        return torch.softmax(logits.to(torch.float64) / params.temperature, dim=0)
    tokens = candidate_tokens(logits, params)
    out[tokens] = torch.softmax(logits[tokens].to(torch.float64) / params.temperature, dim=0)
    return out


def require_finite(peak: Tensor) -> None:
    """Raise FloatingPointError unless all row maxima are finite. A row containing NaN has a NaN maximum."""
    if not bool(torch.isfinite(peak).all()):
        raise FloatingPointError(NOT_FINITE)


def _lowest_argmax(scores: Tensor) -> Tensor:
    """[R, V] -> int64 [R]: the lowest index among the maxima (torch.argmax promises no particular one)."""
    peak = scores.amax(dim=1, keepdim=True)
    require_finite(peak)
    index = torch.arange(scores.shape[1], device=scores.device)
    return torch.where(scores == peak, index, scores.shape[1]).amin(dim=1).cpu()


def make_noise(rows: Sequence[Row], device: torch.device | str, stream: int = STREAM_TARGET) -> Noise:
    return Noise(
        [row.params.seed for row in rows],
        [row.choice for row in rows],
        [row.position for row in rows],
        stream=stream,
        device=device,
    )


def _sample_processed(logits: Tensor, rows: Sequence[Row], fast: FastSampler | None) -> Tensor:
    out = torch.full((len(rows),), NO_TOKEN)
    plain = [i for i, row in enumerate(rows) if row.logits_processor is None]
    if plain:
        out[plain] = sample(logits[plain], [rows[i] for i in plain], fast)
    live_indices, live_logits, live_rows = process_rows(
        logits, rows, [i for i, row in enumerate(rows) if row.logits_processor is not None]
    )
    if live_indices:
        out[live_indices] = sample(live_logits, live_rows, fast)
    return out


def _sample_greedy(logits: Tensor, rows: Sequence[Row]) -> Tensor:
    assert all(row.params.greedy for row in rows)
    return _lowest_argmax(logits)


def _sample_truncated(logits: Tensor, rows: Sequence[Row]) -> Tensor:
    """Sample truncated rows, evaluating noise only at their candidates, in one batch."""
    require_finite(logits.amax(dim=1))
    kept = [candidate_tokens(row_logits, row.params) for row_logits, row in zip(logits, rows, strict=True)]
    row_ids = torch.repeat_interleave(torch.tensor([len(tokens) for tokens in kept])).to(logits.device)
    tokens = torch.cat(kept)
    temperature = torch.tensor([row.params.temperature for row in rows], dtype=torch.float64, device=logits.device)
    scores = logits[row_ids, tokens].to(torch.float64) / temperature[row_ids]
    scores = (scores - torch.log(make_noise(rows, logits.device).at(row_ids, tokens))).cpu()
    out = torch.empty(len(rows), dtype=torch.int64)
    start = 0
    for i, ids in enumerate(kept):
        row_scores = scores[start : start + len(ids)]
        out[i] = ids.cpu()[row_scores == row_scores.amax()].amin()
        start += len(ids)
    return out


def _sample_untruncated(logits: Tensor, rows: Sequence[Row]) -> Tensor:
    temperature = torch.tensor([row.params.temperature for row in rows], dtype=torch.float64, device=logits.device)
    return race(logits, temperature, make_noise(rows, logits.device))


def race(logits: Tensor, temperature: Tensor, noise: Noise) -> Tensor:
    """Sample from softmax(logits / temperature) by exact Gumbel-max, skipping blocks that cannot hold the winner.

    A block's best score is bounded by its maximum logit plus the noise of its minimum exponential. The first pass
    evaluates the blocks with the highest bounds, the second every block whose bound reaches the best score so far.

    Args:
        logits: [R, V]; -inf never wins.
        temperature: float64 [R].
        noise: The noise of the R rows.

    Returns:
        int64 [R] on the CPU.
    """
    device = logits.device
    num_rows, vocab_size = logits.shape
    num_blocks = -(-vocab_size // BLOCK)
    if vocab_size % BLOCK:
        logits = torch.nn.functional.pad(logits, (0, num_blocks * BLOCK - vocab_size), value=-math.inf)
    grouped = logits.reshape(num_rows, num_blocks, BLOCK)
    peaks = grouped.amax(dim=2)
    require_finite(peaks.amax(dim=1))
    row_index = torch.arange(num_rows, device=device)[:, None]
    minima, offsets = noise.block_minima(row_index, torch.arange(num_blocks, device=device)[None])
    bounds = peaks.to(torch.float64) / temperature[:, None] - torch.log(minima)

    def evaluate(row_ids: Tensor, block: Tensor) -> tuple[Tensor, Tensor]:
        """Return the best score (float64 [n]) and its lowest token (int64 [n]) for n (row, block) pairs."""
        exponentials = noise.exponentials(row_ids, block, minima[row_ids, block], offsets[row_ids, block])
        scores = grouped[row_ids, block].to(torch.float64) / temperature[row_ids, None] - torch.log(exponentials)
        best = scores.amax(dim=1)
        index = torch.arange(BLOCK, device=device)
        lowest = torch.where(scores == best[:, None], index, BLOCK).amin(dim=1)
        return best, block * BLOCK + lowest

    first = torch.topk(bounds, min(_FIRST_BLOCKS, num_blocks), dim=1).indices
    row_ids = row_index.expand_as(first).flatten()
    found = [(row_ids, *evaluate(row_ids, first.flatten()))]
    best_scores = torch.full((num_rows,), -math.inf, dtype=torch.float64, device=device)
    best_scores.scatter_reduce_(0, row_ids, found[0][1], "amax")
    rest = (bounds + _MARGIN >= best_scores[:, None]).scatter_(1, first, False)
    row_ids, block = torch.nonzero(rest, as_tuple=True)
    if len(row_ids):
        found.append((row_ids, *evaluate(row_ids, block)))
    row_ids, scores, token = (torch.cat(parts) for parts in zip(*found, strict=True))
    best_scores.scatter_reduce_(0, row_ids, scores, "amax")
    winner = torch.where(scores == best_scores[row_ids], token, vocab_size)
    return torch.full((num_rows,), vocab_size, device=device).scatter_reduce_(0, row_ids, winner, "amin").cpu()
