"""From a step's logits to its result, the same for every engine."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise
from typing import TypeVar

import torch
from torch import Tensor

from paceline.engine.interface import Scores, Slice, StepPlan, StepResult
from paceline.runtime.failure_isolation import isolate_failures
from paceline.sampling import batch_sampler
from paceline.sampling.logprobs import compute_logprobs
from paceline.sampling.sampler import NO_TOKEN, FastSampler, Row

T = TypeVar("T")


def rows_of(piece: Slice) -> list[Row]:
    """What the sampler is told of a slice's sampled rows."""
    shaping = piece.shaping or (None,) * piece.samples
    drafts = (*piece.drafts, *(None,) * (piece.samples - len(piece.drafts)))
    first = piece.first_noise_position
    return [
        Row(piece.sampling, first + i, piece.choice, each, draft, piece.proposes)
        for i, (each, draft) in enumerate(zip(shaping, drafts, strict=True))
    ]


def draw(plan: StepPlan, logits: Tensor, fast: FastSampler | None = None) -> StepResult:
    """What the rows of a step yield, its duration left at zero. What goes wrong with a row is its slice's error.

    Args:
        logits: [R, V] of the slices' ``logit_rows``, in the plan's order.
        fast: see ``sampling.sample``.
    """
    rows = [row for piece in plan.slices for row in rows_of(piece)]
    drawn, broken = _draw(_sampled(plan, logits), rows, fast)
    samples = _split(plan, drawn.tokens)
    sent = [tuple(each for each in part if each is not None) for part in _split(plan, drawn.distributions)]
    return StepResult(
        samples=samples,
        duration_s=0.0,
        scores=_all_scores(plan, samples, logits),
        distributions=tuple(sent) if any(sent) else (),
        relaxed=_split(plan, drawn.relaxed) if any(drawn.relaxed) else (),
        errors=_errors(plan, drawn.tokens, broken) if broken else (),
        confidences=_confidences(plan, logits),
    )


def _confidences(plan: StepPlan, logits: Tensor) -> tuple[float | None, ...]:
    """The highest probability in the last row of each slice that asks for it."""
    if not any(piece.confidence for piece in plan.slices):
        return ()
    highest = logits.float().softmax(1).amax(1).tolist()
    ends = accumulate(len(piece.scored) + piece.samples for piece in plan.slices)
    return tuple(highest[end - 1] if piece.confidence else None for piece, end in zip(plan.slices, ends, strict=True))


def _draw(
    logits: Tensor, rows: Sequence[Row], fast: FastSampler | None
) -> tuple[batch_sampler.SampledTokens, dict[int, Exception]]:
    """One token per row, and why some rows have none though it isn't for their options."""

    def some(places: Sequence[int]) -> batch_sampler.SampledTokens:
        if len(places) == len(rows):  # the usual case, without a copy of the logits
            return batch_sampler.draw(logits, rows, fast)
        return batch_sampler.draw(logits[list(places)], [rows[place] for place in places], fast)

    parts = isolate_failures(some, range(len(rows)))
    if len(parts) == 1 and isinstance(parts[0][1], batch_sampler.SampledTokens):
        return parts[0][1], {}
    out = batch_sampler.SampledTokens.plain([NO_TOKEN] * len(rows))
    broken: dict[int, Exception] = {}
    for places, found in parts:
        if isinstance(found, batch_sampler.SampledTokens):
            out.put(places, found)
        else:
            broken[places[0]] = found
    return out, broken


def _errors(plan: StepPlan, tokens: Sequence[int], broken: Mapping[int, Exception]) -> tuple[Exception | None, ...]:
    """Of each slice, what went wrong with its first row without a token. Those after it are of no interest."""
    missing = (next((row for row in part if tokens[row] == NO_TOKEN), -1) for part in _split(plan, range(len(tokens))))
    return tuple(broken.get(row) for row in missing)


def _split(plan: StepPlan, values: Sequence[T]) -> tuple[tuple[T, ...], ...]:
    ends = accumulate((piece.samples for piece in plan.slices), initial=0)
    return tuple(tuple(values[start:end]) for start, end in pairwise(ends))


def _sampled(plan: StepPlan, logits: Tensor) -> Tensor:
    """The rows that are sampled: nearly always all of them."""
    if not any(piece.scored for piece in plan.slices):
        return logits
    wanted = [sampled for piece in plan.slices for sampled in (False,) * len(piece.scored) + (True,) * piece.samples]
    return logits[torch.tensor(wanted, device=logits.device)]


def _all_scores(plan: StepPlan, samples: Sequence[Sequence[int]], logits: Tensor) -> tuple[Scores, ...]:
    """Log probabilities for each slice, or for none if none asks."""
    if all(piece.logprobs is None and not piece.scored for piece in plan.slices):
        return ()
    ends = accumulate((len(piece.scored) + piece.samples for piece in plan.slices), initial=0)
    pieces = zip(plan.slices, samples, pairwise(ends), strict=True)
    return tuple(_scores(piece, tokens, logits[start:end]) for piece, tokens, (start, end) in pieces)


def _scores(piece: Slice, tokens: Sequence[int], logits: Tensor) -> Scores:
    """logits: of the slice's scored rows, then of its sampled ones."""
    count = len(piece.scored)
    prompt = tuple(compute_logprobs(logits[i], token, piece.scored_likeliest) for i, token in enumerate(piece.scored))
    if any(math.isnan(each.logprob) for each in prompt):
        raise FloatingPointError("logits: expected no NaN in a row of the prompt")
    if piece.logprobs is None:
        return Scores(prompt)
    # Where nothing was drawn nothing will be committed: whatever stands there is not looked at.
    drawn = [0 if token == NO_TOKEN else token for token in tokens]
    return Scores(
        prompt, tuple(compute_logprobs(logits[count + i], token, piece.logprobs) for i, token in enumerate(drawn))
    )
