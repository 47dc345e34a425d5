"""The loss and statistics of a batch."""

from collections.abc import Sequence

import torch
from torch import Tensor

from paceline.drafters.hidden.network import HiddenDrafter
from paceline.training.blocks import SampleBlocks, forward
from paceline.training.losses import LossTargets, LossWeights, confidence_loss, fused_loss


class BatchLoss:
    """The token losses of a batch, given the drafter's ``hidden`` states for it, [sum of A, K, H].

    Tensors other than ``mask`` have one row for each of the N positions that ``mask`` selects.
    """

    def __init__(
        self, drafter: HiddenDrafter, batch: Sequence[SampleBlocks], hidden: Tensor, weights: LossWeights
    ) -> None:
        device = hidden.device
        self.mask = mask = torch.cat([blocks.loss_mask for blocks in batch]).to(device)

        def select(tensors: list[Tensor]) -> Tensor:
            return torch.cat(tensors).to(device)[mask]

        self.targets = LossTargets(
            labels=drafter.vocabulary.draft_ids.to(device)[select([blocks.labels for blocks in batch])],
            top_ids=select([blocks.top_ids for blocks in batch]),
            top_probs=select([blocks.top_probs for blocks in batch]),
            weights=weights.position_weights(mask.shape[1]).to(device).expand(mask.shape)[mask],
        )
        self.previous = select([blocks.previous for blocks in batch])
        self.features = hidden[mask]
        head = drafter.markov_head
        markov = (head.markov_w1(self.previous), head.markov_w2.weight) if head is not None else None
        self.output = fused_loss(self.features, drafter.lm_head, markov, self.targets, weights)


def training_loss(drafter: HiddenDrafter, batch: Sequence[SampleBlocks], weights: LossWeights) -> tuple[Tensor, Tensor]:
    """Run a batch, and return its weighted loss sum and its statistics.

    The statistics are sums, so that they can be added over processes: the loss, the total weight, then for each of the
    K draft positions the number of tokens, then the number of correct top-1 predictions, [2 + 2 K].
    """
    result = BatchLoss(drafter, batch, forward(drafter, batch), weights)
    loss = result.output.loss
    features = result.features if weights.backprop_confidence else result.features.detach()
    logits = drafter.confidence(features, result.previous)
    if logits is not None and weights.confidence:
        loss = loss + weights.confidence * confidence_loss(logits, result.output.overlap, result.targets.weights)
    draft_tokens = result.mask.shape[1]
    position = torch.arange(draft_tokens, device=result.mask.device).expand(result.mask.shape)[result.mask]
    totals = torch.tensor([float(loss.detach()), float(result.targets.weights.sum())])
    num_tokens = torch.bincount(position, minlength=draft_tokens).float()
    num_correct = torch.bincount(position, result.output.correct.float(), minlength=draft_tokens)
    return loss, torch.cat((totals, num_tokens.cpu(), num_correct.cpu()))
