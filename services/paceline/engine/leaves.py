"""Sampling for tree drafts: if the target's token matches an alternative draft token (a leaf), sample one more."""

from __future__ import annotations

from dataclasses import replace

from torch import Tensor

from paceline.engine.interface import Scores, Slice, StepPlan, StepResult
from paceline.engine.step_output import draw
from paceline.sampling.acceptance import agree
from paceline.sampling.sampler import FastSampler


def draw_with_leaves(plan: StepPlan, logits: Tensor, fast: FastSampler | None = None) -> StepResult:
    """Like ``draw``, with one more row of logits for each of ``plan.leaves``. Only accepted leaves are sampled.

    The caller moves the KV entries of ``accepted_leaves`` into place.
    """
    leaves = plan.leaves
    if not leaves:
        return draw(plan, logits, fast)
    result = draw(plan, logits[: -len(leaves)], fast)
    rejections = [_first_rejection(*pair) for pair in zip(plan.slices, result.samples, strict=True)]
    accepted = {
        owner: index for index, (owner, leaf) in enumerate(leaves) if (leaf.position, leaf.token) == rejections[owner]
    }
    if not accepted:
        return result
    ends = tuple(_leaf_slice(plan.slices[owner], *rejections[owner]) for owner in accepted)
    drawn = draw(StepPlan(plan.step_id, ends), logits[[index - len(leaves) for index in accepted.values()]], fast)
    parts = result.by_slice()
    for (owner, index), last in zip(accepted.items(), drawn.by_slice(), strict=True):
        part, count = parts[owner], rejections[owner][0] + 1
        scores = Scores(part.scores.prompt, part.scores.samples[:count] + last.scores.samples)
        samples = part.samples[:count] + last.samples
        parts[owner] = replace(part, samples=samples, scores=scores, error=last.error, accepted_leaf=index)
    return StepResult.of(parts, result.duration_s)


def _first_rejection(piece: Slice, samples: tuple[int, ...]) -> tuple[int, int]:
    """Return the number of accepted drafts and the sample after them."""
    if not piece.leaves:
        return -1, -1
    agreement = agree(piece.tokens[piece.first_draft_position - piece.start :], samples)
    return agreement.accepted, agreement.tokens[-1]


def _leaf_slice(piece: Slice, position: int, token: int) -> Slice:
    start = piece.first_draft_position + position
    return replace(piece, start=start, tokens=(token,), samples=1, scored=(), leaves=())
