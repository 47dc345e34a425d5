"""The training loop."""

import json
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from paceline.common.types.errors import InvalidRequest
from paceline.drafters.hidden import checkpoint
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.training import state
from paceline.training.blocks import SampleBlocks, make_blocks
from paceline.training.distributed import ProcessGroup
from paceline.training.evaluation import AcceptanceStats, measure_acceptance
from paceline.training.losses import LossWeights
from paceline.training.objective import training_loss
from paceline.training.recipe import Recipe
from paceline.training.samples import SampleSet, anchor_positions
from paceline.training.target_distributions import TargetDistributions

DRAFTER_FOLDER = "drafter"
SAVE_INTERVAL_S = 120.0
_MAX_EVAL_SAMPLES = 48


def loss_weights_at(recipe: Recipe, progress: float) -> LossWeights:
    """Return the loss weights once the fraction ``progress`` of the run is complete."""
    return LossWeights(
        cross_entropy=recipe.cross_entropy,
        distillation=recipe.distillation * (1 - min(progress, 1.0)),
        total_variation=recipe.total_variation,
        confidence=recipe.confidence,
        backprop_confidence=recipe.backprop_confidence,
        gamma=recipe.gamma,
    )


@dataclass(frozen=True, slots=True)
class TrainingReport:
    """The metrics of one step, over all processes."""

    step: int
    progress: float  # the completed fraction of the run
    remaining_s: float
    loss: float
    learning_rate: float
    num_tokens: int  # predicted tokens
    accuracy: list[float]  # top-1 accuracy at each draft position

    def log_line(self) -> str:
        """Format the step for ``log.jsonl``, whose keys are a stored format."""
        entry = {"step": self.step, "loss": self.loss, "rate": self.learning_rate, "rows": self.num_tokens}
        return json.dumps({**entry, "hits": self.accuracy}) + "\n"


class Trainer:
    """Trains a float32 ``drafter`` in place, and keeps its state, log and current weights in the folder ``out``."""

    def __init__(
        self,
        out: Path,
        recipe: Recipe,
        drafter: HiddenDrafter,
        samples: SampleSet,
        targets: TargetDistributions,
        *,
        group: ProcessGroup,
    ) -> None:
        self.out = out
        self.recipe = recipe
        self.drafter = drafter
        self.samples = samples
        self.step = 0
        self._targets = targets
        self._group = group
        self._parameters = [parameter for parameter in drafter.parameters() if parameter.requires_grad]
        self._optimiser = torch.optim.AdamW(
            self._parameters, lr=recipe.learning_rate, betas=(0.9, 0.95), weight_decay=0.0, fused=True
        )
        self._resumed_elapsed_s = 0.0  # training time before this process started
        self._started_at = time.monotonic()
        self._stop_requested = False

    def resume(self) -> None:
        """Load the saved state. Raises InvalidRequest if there is none, or if the run's caches are not given first."""
        saved = state.load(self.out)
        cache_sizes = [len(cache) for cache in self.samples.caches]
        if cache_sizes[: len(saved.caches)] != saved.caches:
            hint = "pass the run's caches in their original order, followed by any new ones"
            raise InvalidRequest("cache", expected=f"{saved.caches} samples", got=cache_sizes, hint=hint)
        self.drafter.load_state_dict(saved.weights)
        self._optimiser.load_state_dict(saved.optimiser)
        self.step = saved.step
        self._resumed_elapsed_s = saved.elapsed_s

    def stop(self) -> None:
        """Make ``run`` save and return after the current step."""
        self._stop_requested = True

    def run(self, on_step: Callable[[TrainingReport], None], *, save_interval_s: float = SAVE_INTERVAL_S) -> None:
        self._started_at = saved_at = time.monotonic()
        self.drafter.train()
        with state.open_log(self.out, self.step) if self._group.is_leader else nullcontext() as log:
            while (progress := self._progress()) < 1 and not self._group.broadcast(float(self._stop_requested)):
                report = self._train_step(progress)
                on_step(report)
                if log is not None:
                    log.write(report.log_line())
                    if time.monotonic() - saved_at > save_interval_s:
                        self.save()
                        saved_at = time.monotonic()
        if self._group.is_leader:
            self.save()

    def save(self) -> None:
        current = state.TrainingState(
            step=self.step,
            elapsed_s=self._elapsed_s(),
            weights=dict(self.drafter.state_dict()),
            optimiser=self._optimiser.state_dict(),
            caches=[len(cache) for cache in self.samples.caches],
        )
        state.save(self.out, current)
        frozen = checkpoint.PROJECTION if self.recipe.freeze_projection else ()  # rounding would change its fingerprint
        checkpoint.save(self.out / DRAFTER_FOLDER, self.drafter, exact=frozen)

    def evaluate(self) -> AcceptanceStats:
        self.drafter.eval()
        blocks = (self._blocks(index, None, None) for index in self.samples.held_out[:_MAX_EVAL_SAMPLES])
        with self._autocast():
            stats = measure_acceptance(self.drafter, filter(None, blocks))
        self.drafter.train()
        return stats

    def greedy_tau(self, drafter: HiddenDrafter, indices: Sequence[int]) -> float:
        """Return the accepted length on these samples of any drafter with the same layers and block size."""
        blocks = (self._blocks(index, None, None) for index in indices)
        with self._autocast():
            return measure_acceptance(drafter, filter(None, blocks), sampled=False).tau

    def _train_step(self, progress: float) -> TrainingReport:
        learning_rate = self.recipe.learning_rate_at(self.step, progress)
        for param_group in self._optimiser.param_groups:
            param_group["lr"] = learning_rate
        self._optimiser.zero_grad(set_to_none=False)
        sums = torch.zeros(2 + 2 * self.drafter.config.draft_tokens)
        if batch := self._local_batch():
            with self._autocast():
                loss, sums = training_loss(self.drafter, batch, loss_weights_at(self.recipe, progress))
            torch.autograd.backward(loss)
        self._group.all_reduce([sums])
        gradients = self._gradients()
        self._group.all_reduce(gradients)
        if total_weight := float(sums[1]):
            torch._foreach_div_(gradients, total_weight)
            nn.utils.clip_grad_norm_(self._parameters, self.recipe.max_grad_norm)
            self._optimiser.step()
        self.step += 1
        num_tokens, num_correct = sums[2:].chunk(2)
        progress = self._progress()
        return TrainingReport(
            step=self.step,
            progress=progress,
            remaining_s=self._elapsed_s() * (1 - progress) / progress if progress > 0 else float("inf"),
            loss=float(sums[0]) / max(total_weight, 1e-9),
            learning_rate=learning_rate,
            num_tokens=int(num_tokens.sum()),
            accuracy=(num_correct / num_tokens.clamp_min(1)).tolist(),
        )

    def _gradients(self) -> list[Tensor]:
        """Return a gradient for every parameter, so that all processes reduce the same tensors."""
        for parameter in self._parameters:
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
        return [parameter.grad for parameter in self._parameters if parameter.grad is not None]

    def _local_batch(self) -> list[SampleBlocks]:
        indices = self.samples.order(self.recipe.seed, self.step, self.recipe.batch_size)
        batch = (
            self._blocks(indices[slot], self.recipe.anchors, np.random.default_rng((self.recipe.seed, self.step, slot)))
            for slot in range(self._group.rank, len(indices), self._group.world_size)
        )
        return list(filter(None, batch))

    def _blocks(self, index: int, max_anchors: int | None, rng: np.random.Generator | None) -> SampleBlocks | None:
        """Return None if the sample is corrupt or has no anchors."""
        sample = self.samples[index]
        if sample is None or not len(positions := anchor_positions(sample, max_anchors, rng)):
            return None
        draft_tokens = self.drafter.config.draft_tokens
        return make_blocks(sample, index, positions, draft_tokens=draft_tokens, targets=self._targets)

    def _progress(self) -> float:
        if self.recipe.steps is not None:
            return self.step / self.recipe.steps
        assert self.recipe.minutes is not None, self.recipe
        return self._group.broadcast(self._elapsed_s() / (60 * self.recipe.minutes))

    def _elapsed_s(self) -> float:
        return self._resumed_elapsed_s + time.monotonic() - self._started_at

    def _autocast(self) -> torch.autocast:
        head = self.drafter.lm_head
        return torch.autocast(head.device.type, dtype=torch.bfloat16, enabled=head.dtype == torch.bfloat16)
