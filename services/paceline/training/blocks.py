"""Training batches, and the drafter's forward pass over many blocks per sample.

A sample's context keys and values are computed once. Each block attends to those before its anchor.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from paceline.cache.targets import Sample
from paceline.drafters.hidden.attention import attend_blocks
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.training.target_distributions import TargetDistributions


@dataclass(frozen=True, slots=True)
class SampleBlocks:
    """The blocks of one sample, with S context positions, A anchors, K draft tokens and T top tokens."""

    states: Tensor  # [S, L * H] bfloat16; S is the last anchor's position, since nothing after it is read
    anchors: Tensor  # [A] token ids
    positions: Tensor  # [A] positions of the anchors, ascending
    previous: Tensor  # [A, K] the token before each predicted token
    labels: Tensor  # [A, K] the tokens to predict, as target ids
    loss_mask: Tensor  # [A, K] bool: this label and all earlier ones in the block belong to a completion
    top_ids: Tensor  # [A, K, T] the draft ids that are most probable under the target
    top_probs: Tensor  # [A, K, T]


def make_blocks(
    sample: Sample, index: int, positions: NDArray[np.int64], *, draft_tokens: int, targets: TargetDistributions
) -> SampleBlocks:
    """Build the blocks anchored at ``positions`` (at least one). ``index`` identifies the sample in ``targets``."""
    length = len(sample.input_ids)
    tokens = torch.from_numpy(sample.input_ids.astype(np.int64))
    anchors = torch.from_numpy(positions)
    inputs = anchors[:, None] + torch.arange(draft_tokens)  # positions whose next token is predicted
    in_bounds = inputs + 1 < length
    inputs = inputs.clamp_max(length - 2)
    in_completion = torch.from_numpy(sample.loss_mask.astype(bool))
    first_predicting = int(np.flatnonzero(sample.loss_mask[1:])[0])
    top_ids, top_probs = targets.get(index, _as_bfloat16(sample.last_hidden), first_predicting)
    return SampleBlocks(
        states=_as_bfloat16(sample.hidden[: int(positions[-1])]),
        anchors=tokens[anchors],
        positions=anchors,
        previous=tokens[inputs],
        labels=tokens[inputs + 1],
        loss_mask=(in_bounds & in_completion[inputs + 1]).int().cumprod(1).bool(),
        top_ids=top_ids[inputs],
        top_probs=top_probs[inputs],
    )


def forward(drafter: HiddenDrafter, batch: Sequence[SampleBlocks]) -> Tensor:
    """Return the drafter's hidden states for all blocks, [sum of A, K, H]."""
    device = drafter.fc.weight.device
    lengths = [len(blocks.states) for blocks in batch]
    projected = drafter.project(torch.cat([blocks.states for blocks in batch]).to(device, drafter.lm_head.dtype))
    keys, values = drafter.context_kv(projected, torch.cat([torch.arange(length) for length in lengths]).to(device))
    block_size = drafter.config.block_size
    anchor_positions = [blocks.positions.to(device) for blocks in batch]
    context_slices = _consecutive_slices(lengths)
    row_slices = _consecutive_slices([block_size * len(blocks.positions) for blocks in batch])

    def attend(layer: int, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        outputs = []
        for positions, rows, past in zip(anchor_positions, row_slices, context_slices, strict=True):
            context = keys[layer, past].to(q.dtype), values[layer, past].to(v.dtype)
            outputs.append(attend_blocks(q[rows], k[rows], v[rows], context, block=block_size, lengths=positions))
        return torch.cat(outputs)

    anchors = torch.cat([blocks.anchors for blocks in batch]).to(device)
    return drafter.forward(anchors, torch.cat(anchor_positions), attend)


def _consecutive_slices(lengths: Sequence[int]) -> list[slice]:
    return [slice(start, end) for start, end in pairwise(accumulate(lengths, initial=0))]


def _as_bfloat16(raw: NDArray[np.uint16]) -> Tensor:
    return torch.from_numpy(raw.view(np.int16).copy()).view(torch.bfloat16)
