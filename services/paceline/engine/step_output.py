"""Turns a step's logits into its result: sampling, logprobs and per-row errors. Shared by all engines."""

import math
from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise

import torch
from torch import Tensor

from paceline.common.runtime.threads.failure_isolation import isolate_failures
from paceline.common.types.params import NOTHING_SUPPRESSED, SuppressedTokens
from paceline.engine.interface import Scores, Slice, StepPlan, StepResult
from paceline.engine.sampling import batch_sampler
from paceline.engine.sampling.alternatives import likeliest_tokens
from paceline.engine.sampling.logprobs import batch_logprobs
from paceline.engine.sampling.sampler import NO_TOKEN, FastSampler, Row
from paceline.engine.sampling.suppression import suppressing


def _sampler_rows(piece: Slice) -> list[Row]:
    processors = piece.logits_processors or (None,) * piece.samples
    num_undrafted = piece.samples - len(piece.drafts)
    drafts = (*piece.drafts, *(None,) * num_undrafted)
    first = piece.first_noise_position
    return [
        Row(piece.sampling, first + i, piece.choice, processor, draft, piece.proposes)
        for i, (processor, draft) in enumerate(zip(processors, drafts, strict=True))
    ]


def draw(
    plan: StepPlan,
    logits: Tensor,
    fast: FastSampler | None = None,
    suppressed: SuppressedTokens = NOTHING_SUPPRESSED,
    *,
    until_rejection: bool = False,
) -> StepResult:
    """Sample from the logits [rows, vocab] of the slices' ``logit_rows``. The caller fills in the duration.

    With ``until_rejection``, the rows after a slice's first rejected draft get NO_TOKEN.
    """
    rows = [row for piece in plan.slices for row in _sampler_rows(piece)]
    sampled = _sampled(plan, logits)
    drafts = _drafts_by_row(plan) if until_rejection else {}
    with suppressing(suppressed, sampled, rows):
        drawn, failures = _draw(sampled, rows, fast, drafts)
    samples = _split(plan, drawn.tokens)
    distributions = [tuple(item for item in part if item is not None) for part in _split(plan, drawn.distributions)]
    if not failures and any(piece.alternatives for piece in plan.slices):
        count = max(piece.alternatives for piece in plan.slices)
        likeliest = _split(plan, likeliest_tokens(sampled, rows, count))
        for index, piece in enumerate(plan.slices):
            if piece.alternatives:
                distributions[index] = likeliest[index]
    return StepResult(
        samples=samples,
        duration_s=0.0,
        scores=_all_scores(plan, samples, logits),
        distributions=tuple(distributions) if any(distributions) else (),
        relaxed=_split(plan, drawn.relaxed) if any(drawn.relaxed) else (),
        errors=_errors(plan, drawn.tokens, failures) if failures else (),
        confidences=_confidences(plan, logits),
        logits=_last_logits(plan, logits),
    )


def _last_logits(plan: StepPlan, logits: Tensor) -> tuple[Tensor | None, ...]:
    if not any(piece.logits for piece in plan.slices):
        return ()
    return tuple(logits[row] if piece.logits else None for piece, row in _last_rows(plan))


def _last_rows(plan: StepPlan) -> list[tuple[Slice, int]]:
    """Pair each slice with the index of its last row of logits."""
    ends = accumulate(len(piece.scored) + piece.samples for piece in plan.slices)
    return [(piece, end - 1) for piece, end in zip(plan.slices, ends, strict=True)]


def _confidences(plan: StepPlan, logits: Tensor) -> tuple[float | None, ...]:
    """Return the highest probability in the last row of each slice that requests it."""
    if not any(piece.confidence for piece in plan.slices):
        return ()
    highest = logits.float().softmax(1).amax(1).tolist()
    return tuple(highest[row] if piece.confidence else None for piece, row in _last_rows(plan))


def _drafts_by_row(plan: StepPlan) -> dict[int, int]:
    """Return the draft token that each sampled row verifies. The last row of a slice has none."""
    drafts: dict[int, int] = {}
    first_row = 0
    for piece in plan.slices:
        if piece.samples > 1:
            num_drafts = piece.samples - 1
            drafts.update(enumerate(piece.tokens[-num_drafts:], first_row))
        first_row += piece.samples
    return drafts


def _draw(
    logits: Tensor, rows: Sequence[Row], fast: FastSampler | None, drafts: Mapping[int, int]
) -> tuple[batch_sampler.SampledTokens, dict[int, Exception]]:
    """Sample each row, unless it follows a rejected draft. Also returns the exceptions of failed rows, by index."""

    def run(indices: Sequence[int]) -> batch_sampler.SampledTokens:
        span = slice(indices[0], indices[-1] + 1)
        if span.stop - span.start == len(indices):  # the usual case, without a copy of the logits
            return batch_sampler.draw(logits[span], rows[span], fast)
        selected = logits.index_select(0, torch.tensor(indices, device=logits.device))
        return batch_sampler.draw(selected, [rows[index] for index in indices], fast)

    out = batch_sampler.SampledTokens.plain([NO_TOKEN] * len(rows))
    failures: dict[int, Exception] = {}
    reached = [row for row in range(len(rows)) if row - 1 not in drafts]
    while reached:  # one draft position of all slices at a time
        for indices, outcome in isolate_failures(run, reached):
            if isinstance(outcome, batch_sampler.SampledTokens):
                out.put(indices, outcome)
            else:
                failures[indices[0]] = outcome
        reached = [row + 1 for row in reached if out.tokens[row] == drafts.get(row)]
    return out, failures


def _errors(plan: StepPlan, tokens: Sequence[int], failures: Mapping[int, Exception]) -> tuple[Exception | None, ...]:
    """Return the failure of each slice's first row without a token. Later rows are never committed."""
    errors = []
    for rows in _split(plan, range(len(tokens))):
        missing = [row for row in rows if tokens[row] == NO_TOKEN]
        errors.append(failures.get(missing[0]) if missing else None)
    return tuple(errors)


def _split[T](plan: StepPlan, values: Sequence[T]) -> tuple[tuple[T, ...], ...]:
    ends = accumulate((piece.samples for piece in plan.slices), initial=0)
    return tuple(tuple(values[start:end]) for start, end in pairwise(ends))


def _sampled(plan: StepPlan, logits: Tensor) -> Tensor:
    """Drop the rows that only provide prompt logprobs."""
    if not any(piece.scored for piece in plan.slices):
        return logits
    mask: list[bool] = []
    for piece in plan.slices:
        mask += [False] * len(piece.scored)
        mask += [True] * piece.samples
    return logits[torch.tensor(mask, device=logits.device)]


def _all_scores(plan: StepPlan, samples: Sequence[Sequence[int]], logits: Tensor) -> tuple[Scores, ...]:
    if all(piece.logprobs is None and not piece.scored for piece in plan.slices):
        return ()
    scores = []
    start = 0
    for piece, tokens in zip(plan.slices, samples, strict=True):
        end = start + len(piece.scored) + piece.samples
        scores.append(_scores(piece, tokens, logits[start:end]))
        start = end
    return tuple(scores)


def _scores(piece: Slice, tokens: Sequence[int], logits: Tensor) -> Scores:
    """Compute a slice's logprobs from the logits of its ``logit_rows``."""
    count = len(piece.scored)
    prompt = batch_logprobs(logits[:count], piece.scored, piece.prompt_logprobs)
    if any(math.isnan(entry.logprob) for entry in prompt):
        raise FloatingPointError("logits: expected no NaN in a row of the prompt")
    if piece.logprobs is None:
        return Scores(prompt)
    # A row without a token is never committed, so any placeholder will do.
    drawn = [0 if token == NO_TOKEN else token for token in tokens]
    return Scores(prompt, batch_logprobs(logits[count:], drawn, piece.logprobs))
