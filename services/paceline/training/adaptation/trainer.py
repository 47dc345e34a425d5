"""The fine-tuning loop: one answer per step, with cross-entropy against the labels. A killed run resumes."""

import math
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import count, islice
from pathlib import Path
from random import Random

import torch
from torch import Tensor

from paceline.training import state
from paceline.training.adaptation.examples import Example
from paceline.training.adaptation.model import AdaptedModel
from paceline.training.adaptation.muon import Muon

_LEARNING_RATE = 1e-3
_WARMUP_STEPS = 5
_DECAY_STEPS = 20
_MAX_EARLIER_STEPS = 1000  # so that a draft with a long history can still follow its traffic
_TYPICAL_TOKENS = 400  # divides the summed loss, so that a token weighs the same in a short answer as in a long one


@dataclass(frozen=True, slots=True)
class Schedule:
    """The learning rate falls to zero at whichever limit comes first."""

    steps: int
    seconds: float = math.inf
    save_interval_s: float = 60.0

    def progress(self, step: int, elapsed_s: float) -> float:
        return min(1.0, max(step / self.steps, elapsed_s / self.seconds))


@dataclass(frozen=True, slots=True)
class StepReport:
    step: int
    progress: float
    loss: float  # per token


def learning_rate(step: int, progress: float, num_earlier_tokens: int) -> float:
    """Return a rate with warm-up, linear decay over this run, and inverse square root decay over all runs.

    Earlier runs count because the rate that suits a new adapter would undo much of what a trained one has learned.
    """
    total_steps = step + min(_MAX_EARLIER_STEPS, num_earlier_tokens / _TYPICAL_TOKENS)
    warm_up = min(1.0, step / _WARMUP_STEPS)
    return _LEARNING_RATE * warm_up * (1 - progress) / math.sqrt(1 + total_steps / _DECAY_STEPS)


def summed_loss(model: AdaptedModel, example: Example) -> Tensor:
    logits = model.logits(example.prompt, example.answer)
    logprobs = logits.log_softmax(1).gather(1, example.label_ids.to(model.device))
    return -(logprobs * example.label_probabilities.to(model.device)).sum()


def seconds_per_token(model: AdaptedModel) -> float:
    """Time a training step, without changing the model."""
    length = min(_TYPICAL_TOKENS, model.context_length)
    for num_tokens in (2, length):  # the first one warms up
        started_at = time.monotonic()
        loss = model.logits([0], [0] * num_tokens).log_softmax(1).mean()
        gradients = torch.autograd.grad(loss, list(model.factors.values()))
        gradients[0].cpu()  # waits for a GPU
    return (time.monotonic() - started_at) / length


def fine_tune(
    model: AdaptedModel,
    examples: Sequence[Example],
    schedule: Schedule,
    folder: Path,
    report: Callable[[StepReport], None],
) -> list[Example]:
    """Train the model in place on one or more examples, and return those that the schedule reached.

    If ``folder`` holds the state of an earlier call with the same examples, training resumes from it.
    """
    folder.mkdir(parents=True, exist_ok=True)
    factors = list(model.factors.values())
    optimiser = Muon(model.factors)
    checksums = [zlib.crc32(repr(example.answer).encode()) for example in examples]
    step, elapsed_s = _restore(model, optimiser, folder, checksums)
    saved_at_s = elapsed_s
    started_at = time.monotonic() - elapsed_s
    order = islice(_epochs(examples), step, None)
    progress = schedule.progress(step, elapsed_s)
    while progress < 1:
        example = next(order)
        step += 1
        for factor in factors:
            factor.grad = None
        loss = summed_loss(model, example)
        torch.autograd.backward(loss / _TYPICAL_TOKENS)
        if torch.nn.utils.clip_grad_norm_(factors, 1.0).isfinite():
            optimiser.step(learning_rate(step, progress, model.num_earlier_tokens))
        elapsed_s = time.monotonic() - started_at
        progress = schedule.progress(step, elapsed_s)
        if progress == 1 or elapsed_s - saved_at_s >= schedule.save_interval_s:
            weights = {name: factor.detach() for name, factor in model.factors.items()}
            state.save(folder, state.TrainingState(step, elapsed_s, weights, optimiser.momenta, checksums))
            saved_at_s = elapsed_s
        report(StepReport(step, progress, loss.item() / len(example.answer)))
    return list(islice(_epochs(examples), min(step, len(examples))))


def _epochs(examples: Sequence[Example]) -> Iterator[Example]:
    for epoch in count():
        yield from Random(epoch).sample(examples, len(examples))  # noqa: S311  # not a secret


def _restore(model: AdaptedModel, optimiser: Muon, folder: Path, checksums: list[int]) -> tuple[int, float]:
    """Return the steps done and the seconds spent. Without a usable state, training starts anew."""
    try:
        saved = state.load(folder)
    except Exception:  # noqa: BLE001  # a damaged file can raise anything
        return 0, 0.0
    if saved.caches != checksums or saved.weights.keys() != model.factors.keys():
        return 0, 0.0
    with torch.no_grad():
        for name, factor in model.factors.items():
            factor.copy_(saved.weights[name])
            optimiser.momenta[name].copy_(saved.optimiser[name])
    return saved.step, saved.elapsed_s
