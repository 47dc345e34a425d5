"""The drafter's loss (DSpark, arXiv 2607.05147, section on training): 0.1 CE + 0.9 TV + 1.0 confidence.

Each draft position contributes the cross-entropy (CE) of its label, the total variation (TV) between the drafter's
distribution q and the target's p, and the confidence head's error in predicting 1 - TV, the acceptance probability.

p is normalised over the target's whole vocabulary, but only its most probable draftable tokens are stored. The
remaining mass is out of reach for any drafter with this vocabulary and counts as rejected.

The vocabulary dimension dominates the cost. Logits, losses and gradients are therefore computed together for a few
rows at a time, while they are in the CPU cache, and only the gradients of the small inputs are kept.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

_CHUNK_ROWS = 256
_MIN_PROB = 1e-30


@dataclass(frozen=True, slots=True)
class LossWeights:
    cross_entropy: float = 0.1
    distillation: float = 0.0  # cross-entropy against the target's distribution instead of the label
    total_variation: float = 0.9
    confidence: float = 1.0
    backprop_confidence: bool = True  # whether the confidence loss also trains the layers below its head
    gamma: float = 4.0

    def position_weights(self, draft_tokens: int) -> Tensor:
        """Return ``exp(-(k - 1) / gamma)`` for the draft positions k = 1 ... K."""
        return torch.exp(-torch.arange(draft_tokens, dtype=torch.float32) / self.gamma)


@dataclass(frozen=True, slots=True)
class LossTargets:
    """The supervision for N rows."""

    labels: Tensor  # [N] draft ids; -1 for a token outside the draft vocabulary
    top_ids: Tensor  # [N, T] the draft ids that are most probable under the target
    top_probs: Tensor  # [N, T] their probabilities
    weights: Tensor  # [N] each row's weight in the loss


class LossOutput(NamedTuple):
    loss: Tensor  # scalar: the weighted sum of CE, distillation and TV
    overlap: Tensor  # [N] 1 - TV, the acceptance probability; has no gradient
    correct: Tensor  # [N] bool: the top-1 prediction is the label


def fused_loss(
    features: Tensor, head: Tensor, markov: tuple[Tensor, Tensor] | None, targets: LossTargets, weights: LossWeights
) -> LossOutput:
    """Compute the loss for the logits ``features @ head.T + markov[0] @ markov[1].T``.

    Args:
        features: [N, H].
        head: the frozen LM head, [Vd, H].
        markov: the Markov head's embeddings of the previous tokens, [N, r], and its W2, [Vd, r], if it has one.
    """
    empty = features.new_zeros((0,))
    previous, w2 = markov or (empty, empty)
    return LossOutput(*_FusedLoss.apply(features, previous, w2, head, (targets, weights)))


def confidence_loss(logits: Tensor, overlap: Tensor, row_weights: Tensor) -> Tensor:
    """Return the weighted binary cross-entropy of the predicted acceptance (``logits``, [N]) against ``overlap``."""
    losses = functional.binary_cross_entropy_with_logits(logits.float(), overlap, reduction="none")
    return (losses * row_weights).sum()


class _FusedLoss(torch.autograd.Function):
    """Computes the gradients in the forward pass, so that the full logits are never stored."""

    @staticmethod
    def forward(ctx: Any, *inputs: Any) -> tuple[Tensor, Tensor, Tensor]:
        features, previous, w2, head, (targets, weights) = inputs
        num_rows, hidden_size = features.shape
        has_markov = bool(previous.numel())
        joint_head = torch.cat((head, w2.to(head.dtype)), dim=1) if has_markov else head
        rows = (torch.cat((features, previous.to(features.dtype)), 1) if has_markov else features).to(head.dtype)
        grads = torch.empty_like(rows)
        w2_grad = torch.zeros_like(w2)
        overlap = torch.empty(num_rows, device=rows.device)
        correct = torch.empty(num_rows, dtype=torch.bool, device=rows.device)
        loss = torch.zeros((), device=rows.device)
        for start in range(0, num_rows, _CHUNK_ROWS):
            chunk = slice(start, start + _CHUNK_ROWS)
            logits_grad, losses, overlap[chunk], correct[chunk] = _chunk_loss(
                rows[chunk] @ joint_head.t(), targets, chunk, weights
            )
            loss += (losses * targets.weights[chunk]).sum()
            logits_grad = logits_grad.to(head.dtype)
            torch.mm(logits_grad, joint_head, out=grads[chunk])
            if has_markov:
                w2_grad += logits_grad.t() @ rows[chunk, hidden_size:]
        features_grad = grads[:, :hidden_size].to(features.dtype)
        ctx.save_for_backward(features_grad, grads[:, hidden_size:].to(previous.dtype), w2_grad)
        ctx.mark_non_differentiable(overlap, correct)
        return loss, overlap, correct

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor | None, ...]:
        features_grad, previous_grad, w2_grad = ctx.saved_tensors
        scale = grad_outputs[0]
        if not previous_grad.numel():
            return features_grad * scale, None, None, None, None
        return features_grad * scale, previous_grad * scale, w2_grad * scale, None, None


def _chunk_loss(
    logits: Tensor, targets: LossTargets, chunk: slice, weights: LossWeights
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return the gradient of the logits [n, Vd], and the loss, overlap and top-1 correctness of each row [n].

    With q = softmax(z), d CE / dz = q - onehot. Against p instead of a label, it is q * (sum of p) - p. Further,
    d overlap / dz_j = q_j (1[q_j < p_j] - s), where s is the mass of q on tokens with q < p. The dense part of the
    gradient is thus q times one number per row, and the rest is sparse.
    """
    top_ids = targets.top_ids[chunk]
    p = targets.top_probs[chunk]
    draftable = targets.labels[chunk] >= 0
    labels = targets.labels[chunk].clamp_min(0)[:, None]
    exps = logits.float()
    exps.sub_(exps.amax(1, keepdim=True)).exp_()
    total = exps.sum(1)
    label_exp = exps.gather(1, labels)[:, 0]
    q = exps.gather(1, top_ids) / total[:, None]
    overlap = torch.minimum(q, p).sum(1)
    q_below_p = q * (q < p)
    ce = (total / label_exp.clamp_min(_MIN_PROB)).log() * draftable
    distillation = -(p * q.clamp_min(_MIN_PROB).log()).sum(1)
    loss = weights.cross_entropy * ce + weights.distillation * distillation + weights.total_variation * (1 - overlap)
    ce_scale = targets.weights[chunk] * weights.cross_entropy
    distillation_scale = targets.weights[chunk] * weights.distillation
    tv_scale = targets.weights[chunk] * weights.total_variation
    dense = ce_scale * draftable + distillation_scale * p.sum(1) + tv_scale * q_below_p.sum(1)
    gradient = exps.mul_((dense / total)[:, None])
    gradient.scatter_add_(1, top_ids, -(tv_scale[:, None] * q_below_p + distillation_scale[:, None] * p))
    gradient.scatter_add_(1, labels, -(ce_scale * draftable)[:, None])
    return gradient, loss, overlap, (label_exp == 1.0) & draftable
