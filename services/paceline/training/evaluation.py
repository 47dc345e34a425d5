"""Measures accepted length without a cluster, by replaying held-out samples as greedy sessions.

A sample holds a completion and the hidden states of all its tokens, so every proposal can be compared with the tokens
that followed. For greedy completions this equals acceptance in greedy serving, up to near-ties. For sampled
completions it is a rough lower bound: how often the drafts match the text.
"""

from collections.abc import Iterable

import numpy as np
import torch
from numpy.typing import NDArray

from paceline.drafters.hidden.network import HiddenDrafter
from paceline.training.blocks import SampleBlocks, forward
from paceline.training.losses import LossWeights
from paceline.training.objective import BatchLoss


class AcceptanceStats:
    def __init__(self, draft_tokens: int) -> None:
        self.committed: list[int] = []  # tokens, per sample
        self.rounds: list[int] = []  # per sample
        self.expected_tokens = 0.0  # the sum over blocks of 1 + sum of prod (1 - TV)
        self.num_blocks = 0
        self._reached = np.zeros(draft_tokens, np.int64)  # per position: rounds that accepted all earlier drafts
        self._accepted = np.zeros(draft_tokens, np.int64)

    @property
    def tau(self) -> float:
        """Committed tokens per round under greedy decoding."""
        return sum(self.committed) / max(sum(self.rounds), 1)

    @property
    def tau_sampled(self) -> float:
        """Expected committed tokens per round at temperature 1 in rejection mode, averaged over all anchors."""
        return self.expected_tokens / max(self.num_blocks, 1)

    @property
    def per_position(self) -> list[float]:
        """The acceptance rate at each draft position, given that all earlier drafts were accepted."""
        return [float(rate) for rate in self._accepted / np.maximum(self._reached, 1)]

    def add_greedy_session(self, blocks: SampleBlocks, num_accepted: NDArray[np.int64]) -> None:
        """Advance from the first anchor by the accepted drafts plus one token, ignoring rounds that the end cuts."""
        block_at = {int(position): block for block, position in enumerate(blocks.positions)}
        start = position = int(blocks.positions[0])
        rounds = 0
        while position in block_at and blocks.loss_mask[block_at[position]].all():
            accepted = int(num_accepted[block_at[position]])
            self._reached[: accepted + 1] += 1
            self._accepted[:accepted] += 1
            position += accepted + 1
            rounds += 1
        self.committed.append(position - start)
        self.rounds.append(rounds)


@torch.no_grad()
def measure_acceptance(
    drafter: HiddenDrafter, samples: Iterable[SampleBlocks], *, sampled: bool = True
) -> AcceptanceStats:
    """Replay samples, each of which must have a block at every possible anchor.

    With ``sampled``, also compute ``tau_sampled``, which needs blocks that were made for this drafter's vocabulary.
    """
    stats = AcceptanceStats(drafter.config.draft_tokens)
    for blocks in samples:
        hidden = forward(drafter, [blocks])
        drafts, _ = drafter.greedy(hidden.to(drafter.lm_head.dtype), blocks.anchors.to(hidden.device))
        matches = (drafts.cpu() == blocks.labels) & blocks.loss_mask
        stats.add_greedy_session(blocks, matches.int().cumprod(1).sum(1).numpy())
        if not sampled:
            continue
        result = BatchLoss(drafter, [blocks], hidden, LossWeights())
        overlap = torch.zeros(result.mask.shape, device=hidden.device)
        overlap[result.mask] = result.output.overlap
        complete = result.mask.all(1)
        stats.expected_tokens += float((1 + overlap[complete].cumprod(1).sum(1)).sum())
        stats.num_blocks += int(complete.sum())
    return stats
