"""Samples all rows of a stand-in engine at once, with the real sampler's results but none of its objects per row."""

from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from paceline.common.types.messages import SparseDistribution
from paceline.common.types.params import SamplingParams
from paceline.engine.fake.shortlist import SHORTLIST, shortlist_scores
from paceline.engine.fake.tokenizer import VOCAB_SIZE
from paceline.engine.interface import Slice, StepResult
from paceline.engine.sampling.alternatives import likeliest_tokens
from paceline.engine.sampling.dense_sampler import MAX_VOCAB_SIZE
from paceline.engine.sampling.noise import dense_exponentials
from paceline.engine.sampling.sampler import Row, sample
from paceline.engine.sampling.truncation import truncates

_Ranking = tuple[NDArray[np.int64], NDArray[np.int64], NDArray[np.float32]]  # ``Predictions`` without confidences


class Rows(NamedTuple):
    """How to sample R rows, as columns."""

    samplings: Sequence[SamplingParams]
    positions: Sequence[int]  # in the output; the first generated token has position 0
    choices: Sequence[int]

    @classmethod
    def of(cls, slices: Sequence[Slice]) -> Rows:
        samplings: list[SamplingParams] = []
        positions: list[int] = []
        choices: list[int] = []
        for piece in slices:
            count = piece.samples
            end = piece.start + len(piece.tokens) + 1 - piece.prompt_len
            samplings += [piece.sampling] * count
            positions += range(end - count, end)
            choices += [piece.choice] * count
        return cls(samplings, positions, choices)


class Predictions(NamedTuple):
    tokens: NDArray[np.int64]  # [R]
    confidences: NDArray[np.floating]  # [R], the highest probability without noise
    likeliest: NDArray[np.int64]  # [R, N], as ``sampling.alternatives`` ranks them; usually the sampled token is first
    probabilities: NDArray[np.floating]  # [R, N], of those; 0 if a row has fewer candidates


def predict(logits: NDArray[np.float32], rows: Rows, num_likeliest: int) -> Predictions:
    """Sample from logits [R, V] that have a finite maximum in every row."""
    vocab_size = logits.shape[1]
    count = min(num_likeliest, vocab_size)
    weights = _softmax(logits)
    confidences = weights.max(axis=1)
    noisy = [index for index, sampling in enumerate(rows.samplings) if not sampling.greedy]
    if noisy and (vocab_size > MAX_VOCAB_SIZE or any(map(truncates, rows.samplings))):
        return _predict_sparsely(torch.from_numpy(logits), rows, num_likeliest, confidences)
    if noisy and len(noisy) == len(logits):
        tokens, likeliest, probabilities = _rank_with_noise(logits, rows, count)
        return Predictions(tokens, confidences, likeliest, probabilities)
    tokens = logits.argmax(axis=1)
    likeliest, probabilities = _take_highest(weights, count)
    if noisy:
        noisy_rows = Rows._make([column[index] for index in noisy] for column in rows)
        tokens[noisy], likeliest[noisy], probabilities[noisy] = _rank_with_noise(logits[noisy], noisy_rows, count)
    return Predictions(tokens, confidences, likeliest, probabilities)


def _rank_with_noise(logits: NDArray[np.float32], rows: Rows, count: int) -> _Ranking:
    seeds = [sampling.seed for sampling in rows.samplings]
    coordinates = list(zip(seeds, rows.choices, rows.positions, strict=True))
    temperatures = np.array([sampling.temperature for sampling in rows.samplings], np.float64)[:, None]
    if logits.shape[1] == VOCAB_SIZE:
        scores, bounds = shortlist_scores(logits, coordinates, temperatures)
        if (scores > bounds).sum(axis=1).min() >= max(1, count):  # no other token can be among the best
            best, likeliest, probabilities = _rank(scores, temperatures, count)
            return SHORTLIST[best], SHORTLIST[likeliest], probabilities
    scores = logits / temperatures - np.log(dense_exponentials(coordinates, logits.shape[1]))
    return _rank(scores, temperatures, count)


def _rank(scores: NDArray[np.float64], temperatures: NDArray[np.float64], count: int) -> _Ranking:
    weights = (scores * temperatures).astype(np.float32)
    return scores.argmax(axis=1), *_take_highest(_softmax(weights) if count else weights, count)


def _predict_sparsely(logits: torch.Tensor, rows: Rows, count: int, confidences: NDArray[np.float32]) -> Predictions:
    records = list(map(Row, *rows))
    ranked = likeliest_tokens(logits, records, count) if count else []
    likeliest = np.array([row.ids for row in ranked], np.int64).reshape(len(records), -1)
    probabilities = np.array([row.probabilities for row in ranked]).reshape(len(records), -1)
    return Predictions(sample(logits, records).numpy(), confidences, likeliest, probabilities)


def _softmax(logits: NDArray[np.float32]) -> NDArray[np.float32]:
    weights: NDArray[np.float32] = np.exp(logits - logits.max(axis=1, keepdims=True))
    weights /= weights.sum(axis=1, keepdims=True)
    return weights


def _take_highest(weights: NDArray[np.float32], count: int) -> tuple[NDArray[np.int64], NDArray[np.float32]]:
    """Return the indices and values of each row's highest weights, which are overwritten."""
    every_row = np.arange(len(weights))
    indices = np.empty((len(weights), count), np.int64)
    values = np.empty((len(weights), count), np.float32)
    for rank in range(count):
        indices[:, rank] = best = weights.argmax(axis=1)
        values[:, rank] = weights[every_row, best]
        weights[every_row, best] = -1
    return indices, values


def needs_full_sampler(slices: Sequence[Slice]) -> bool:
    return any(
        piece.logits_processors
        or piece.logprobs is not None
        or piece.scored
        or piece.drafts
        or piece.proposes
        or piece.logits
        for piece in slices
    )


def sample_slices(slices: Sequence[Slice], logits: NDArray[np.float32], duration_s: float) -> StepResult:
    """For slices that do not need the full sampler."""
    if all(piece.sampling.greedy and not piece.confidence and not piece.alternatives for piece in slices):
        return StepResult(_split(logits.argmax(axis=1), _spans(slices)), duration_s)
    predicted = predict(logits, Rows.of(slices), max(piece.alternatives for piece in slices))
    return step_result(slices, predicted, duration_s)


def _spans(slices: Sequence[Slice]) -> list[tuple[int, int]]:
    return list(pairwise(accumulate([piece.samples for piece in slices], initial=0)))


def _split(tokens: NDArray[np.int64], spans: Sequence[tuple[int, int]]) -> tuple[tuple[int, ...], ...]:
    values = tuple(tokens.tolist())
    return tuple([values[start:end] for start, end in spans])


def step_result(slices: Sequence[Slice], predicted: Predictions, duration_s: float) -> StepResult:
    """Divide the predictions of ``Rows.of(slices)`` among the slices."""
    spans = _spans(slices)
    confidences: list[float | None] = []
    distributions: list[tuple[SparseDistribution, ...]] = []
    if any(piece.confidence for piece in slices):
        highest = predicted.confidences.tolist()
        for piece, (_, end) in zip(slices, spans, strict=True):
            confidences.append(highest[end - 1] if piece.confidence else None)
    if predicted.likeliest.size:
        ids = map(tuple, predicted.likeliest.tolist())
        ranked = tuple(map(SparseDistribution, ids, map(tuple, predicted.probabilities.tolist())))
        for piece, (start, end) in zip(slices, spans, strict=True):
            distributions.append(ranked[start:end] if piece.alternatives else ())
    return StepResult(
        samples=_split(predicted.tokens, spans),
        duration_s=duration_s,
        distributions=tuple(distributions),
        confidences=tuple(confidences),
    )
