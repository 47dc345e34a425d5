"""The fused loss against its formula, in value and in gradient."""

import itertools

import pytest
import torch
from paceline.training.losses import LossTargets, LossWeights, confidence_loss, fused_loss
from torch import Tensor

ROWS, WIDTH, RANK, VOCAB, TOP_K = 300, 16, 4, 40, 6  # more rows than one chunk holds


def reference_loss(logits: Tensor, targets: LossTargets, weights: LossWeights) -> Tensor:
    """Compute the loss directly from its formula."""
    log_q = logits.float().log_softmax(-1)
    ce = -log_q.gather(1, targets.labels.clamp_min(0)[:, None])[:, 0] * (targets.labels >= 0)
    top_log_q = log_q.gather(1, targets.top_ids)
    overlap = torch.minimum(top_log_q.exp(), targets.top_probs).sum(1)
    distillation = -(targets.top_probs * top_log_q).sum(1)
    losses = weights.cross_entropy * ce + weights.distillation * distillation + weights.total_variation * (1 - overlap)
    return (losses * targets.weights).sum()


def _random_targets(generator: torch.Generator) -> LossTargets:
    top_ids = torch.stack([torch.randperm(VOCAB, generator=generator)[:TOP_K] for _ in range(ROWS)])
    top_probs = torch.rand(ROWS, TOP_K + 2, generator=generator).softmax(1)[:, :TOP_K]  # some mass lies elsewhere
    labels = torch.randint(-1, VOCAB, (ROWS,), generator=generator)
    weights = torch.rand(ROWS, generator=generator)
    return LossTargets(labels, top_ids, top_probs, weights / weights.sum())


def _random_inputs(generator: torch.Generator) -> list[Tensor]:
    shapes = ((ROWS, WIDTH), (ROWS, RANK), (VOCAB, RANK))
    return [torch.randn(*shape, generator=generator).requires_grad_(True) for shape in shapes]


MIXES = [
    LossWeights(),
    LossWeights(cross_entropy=1.0, total_variation=0.0),
    LossWeights(cross_entropy=0.0, total_variation=1.0),
    LossWeights(cross_entropy=0.0, distillation=1.0, total_variation=0.0),
    LossWeights(cross_entropy=0.3, distillation=0.5, total_variation=0.7),
]


@pytest.mark.parametrize(("weights", "markov"), list(itertools.product(MIXES, (True, False))))
def test_fused_loss_matches_the_reference_in_value_and_gradient(weights: LossWeights, markov: bool) -> None:
    generator = torch.Generator().manual_seed(0)
    targets, head = _random_targets(generator), torch.randn(VOCAB, WIDTH, generator=generator)
    features, previous, w2 = _random_inputs(generator)
    fused = fused_loss(features, head, (previous, w2) if markov else None, targets, weights)
    torch.autograd.backward(3 * fused.loss)
    fused_grads = [tensor.grad for tensor in (features, previous, w2)]
    for tensor in (features, previous, w2):
        tensor.grad = None
    logits = features @ head.t() + (previous @ w2.t() if markov else 0)
    reference = reference_loss(logits, targets, weights)
    torch.autograd.backward(3 * reference)
    torch.testing.assert_close(fused.loss, reference)
    for fused_grad, tensor in zip(fused_grads, (features, previous, w2), strict=True):
        if tensor.grad is None:
            assert fused_grad is None
        else:
            assert fused_grad is not None
            torch.testing.assert_close(fused_grad, tensor.grad, atol=1e-6, rtol=1e-4)


def test_reference_is_cross_entropy_and_total_variation() -> None:
    """With the target's full distribution, the loss equals torch's cross-entropy and half the L1 distance."""
    generator = torch.Generator().manual_seed(1)
    logits, target = torch.randn(9, 12, generator=generator), torch.randn(9, 12, generator=generator).softmax(1)
    labels = torch.randint(0, 12, (9,), generator=generator)
    targets = LossTargets(labels, torch.arange(12).expand(9, 12), target, torch.full((9,), 1 / 9))
    variation = 0.5 * (logits.softmax(1) - target).abs().sum(1).mean()
    entropy = torch.nn.functional.cross_entropy(logits, labels)
    soft = torch.nn.functional.cross_entropy(logits, target)
    torch.testing.assert_close(
        reference_loss(logits, targets, LossWeights(0.1, 0.0, 0.9)), 0.1 * entropy + 0.9 * variation
    )
    torch.testing.assert_close(reference_loss(logits, targets, LossWeights(0.0, 2.0, 0.0)), 2 * soft)


def test_undraftable_mass_counts_as_rejected() -> None:
    """A drafter that is certain of a token with target probability 0.3 has an overlap of 0.3."""
    targets = LossTargets(torch.tensor([-1]), torch.tensor([[2, 0]]), torch.tensor([[0.3, 0.1]]), torch.ones(1))
    features = torch.tensor([[0.0, 0.0, 90.0]])
    output = fused_loss(features, torch.eye(3), None, targets, LossWeights())
    assert float(output.overlap) == pytest.approx(0.3)
    assert float(output.loss) == pytest.approx(0.9 * 0.7)  # no cross-entropy, since the label has no draft id
    assert not bool(output.correct)


def test_correct_marks_top_1_matches() -> None:
    features = torch.tensor([[1.0, 2.0, 0.0], [3.0, 2.0, 0.0], [0.0, 0.0, 1.0]])
    targets = LossTargets(
        torch.tensor([1, 1, -1]), torch.zeros(3, 1, dtype=torch.long), torch.ones(3, 1), torch.ones(3)
    )
    assert fused_loss(features, torch.eye(3), None, targets, LossWeights()).correct.tolist() == [True, False, False]


def test_position_weights_decay_and_confidence_learns_the_overlap() -> None:
    torch.testing.assert_close(LossWeights(gamma=2.0).position_weights(3), torch.exp(-torch.tensor([0.0, 0.5, 1.0])))
    overlap = torch.tensor([0.2, 0.9])
    logits = torch.zeros(2, requires_grad=True)
    for _ in range(400):
        (grad,) = torch.autograd.grad(confidence_loss(logits, overlap, torch.ones(2)), logits)
        logits = (logits - 2 * grad).detach().requires_grad_(True)
    torch.testing.assert_close(logits.sigmoid(), overlap, atol=1e-3, rtol=0)
