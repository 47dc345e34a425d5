"""Builds the trainer for a new or a resumed run."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch

from paceline.common.config.common import WEIGHTS
from paceline.common.files.atomic import remove_staged
from paceline.common.files.output_kinds import TARGET_TABLES
from paceline.common.runtime.programs.command import Progress
from paceline.common.types.errors import Described, InvalidRequest
from paceline.drafters.hidden import checkpoint, legacy_demo
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.drafters.hidden.target_weights import TargetWeights
from paceline.drafters.hidden.untrained import config_for, count_layers, initial_projection
from paceline.drafters.hidden.vocabulary import DraftVocabulary
from paceline.engine.layers.quantisation import RETIRED_DESCRIPTIONS, scheme_of
from paceline.engine.loader import resolver
from paceline.engine.loader.identity import fingerprint, is_same_model
from paceline.training.distributed import ProcessGroup
from paceline.training.initialisation import extend_vocabulary, init_drafter
from paceline.training.precision import compute_dtype
from paceline.training.recipe import Recipe
from paceline.training.samples import SampleSet
from paceline.training.target_distributions import TargetDistributions
from paceline.training.trainer import DRAFTER_FOLDER, Trainer


@dataclass(frozen=True, slots=True)
class RunContext:
    """The settings of a run that are not stored in its recipe."""

    out: Path
    caches: Sequence[Path]
    device: torch.device
    group: ProcessGroup
    log: Progress
    held_out: Sequence[Path] = ()  # see SampleSet


def start_run(recipe: Recipe, context: RunContext) -> Trainer:
    """Set up a new run. Raises InvalidRequest if the folder holds another, or if the caches do not fit the recipe."""
    out = context.out
    if (out / DRAFTER_FOLDER).exists():
        raise InvalidRequest("out", expected="an empty folder", got=str(out), hint="pass --resume to continue that run")
    target = resolver.resolve(recipe.model, context.log)
    samples = SampleSet(context.caches, context.held_out)
    for stale in out.glob("targets*"):  # left over from a run whose drafter folder was deleted
        if re.fullmatch(TARGET_TABLES, stale.name):
            stale.unlink(missing_ok=True)
    if recipe.init_folder is None:
        drafter = _new_drafter(recipe, samples, target, context.log)
    else:
        drafter = _load_drafter(recipe.init_folder, target)
    _check_caches(samples, drafter, target)
    if recipe.init_folder is not None and recipe.extend_vocab:
        counts = _count_completion_tokens(samples, samples.training, drafter.config.vocab_size)
        drafter = extend_vocabulary(drafter, counts, recipe.extend_vocab, target)
    if context.group.is_leader:
        recipe.save(out)
    return _build_trainer(context, recipe, drafter, samples, target)


def resume_run(context: RunContext, model: str | None = None) -> Trainer:
    """Restore an interrupted run from its last saved state.

    Args:
        model: where the run's target is now, instead of the name in its recipe. The weights must be the same.
    """
    recipe = Recipe.load(context.out)
    model = model or recipe.model
    folder = context.out / DRAFTER_FOLDER
    trained_on = checkpoint.read_config(folder).target_fingerprint
    target = legacy_demo.find(model, trained_on) or resolver.resolve(model, context.log)
    trainer = _build_trainer(
        context, recipe, _load_drafter(folder, target), SampleSet(context.caches, context.held_out), target
    )
    trainer.resume()
    if context.group.is_leader:
        remove_staged(context.out)
        remove_staged(folder)
    context.log(f"resuming after step {trainer.step}")
    return trainer


def _new_drafter(recipe: Recipe, samples: SampleSet, target: resolver.LocalModel, log: Progress) -> HiddenDrafter:
    """Create a drafter whose vocabulary is the most frequent tokens of the training samples."""
    config = config_for(target, recipe, samples.manifest.target_layer_ids, recipe.mask_token_id)
    log(f"counting the tokens of {len(samples.training)} samples")
    counts = _count_completion_tokens(samples, samples.training, config.vocab_size)
    vocabulary = DraftVocabulary.by_frequency(counts, config.draft_vocab_size)
    held_out = _count_completion_tokens(samples, samples.held_out, config.vocab_size)
    samples.report_corrupt(log)
    coverage = float(held_out[vocabulary.target_ids].sum()) / max(float(held_out.sum()), 1.0)
    log(
        f"{int(counts.sum()):,} completion tokens; "
        f"a draft vocabulary of {vocabulary.size:,} covers {coverage:.2%} of the held-out tokens"
    )
    copied = recipe.copied_layers(count_layers(target))
    drafter = init_drafter(config, vocabulary, target, copied=copied, seed=recipe.seed)
    if recipe.freeze_projection:
        drafter.load_state_dict(initial_projection(config), strict=False)
    return drafter


def _count_completion_tokens(samples: SampleSet, indices: Sequence[int], vocab_size: int) -> torch.Tensor:
    counts = np.zeros(vocab_size, np.int64)
    for index in indices:
        if (sample := samples[index]) is not None:
            np.add.at(counts, sample.input_ids[sample.loss_mask.astype(bool)], 1)
    return torch.from_numpy(counts)


def _load_drafter(folder: Path, target: resolver.LocalModel) -> HiddenDrafter:
    drafter = checkpoint.load(folder, target, dtype=torch.float32).requires_grad_(True)
    for name in ("embed_tokens", "lm_head"):  # frozen, and rounded as in a new drafter
        setattr(drafter, name, getattr(drafter, name).to(torch.bfloat16))
    return drafter


def _check_caches(samples: SampleSet, drafter: HiddenDrafter, target: resolver.LocalModel) -> None:
    """Raise InvalidRequest unless the caches hold the layers that the drafter reads, captured from its target."""
    needed = (list(drafter.config.target_layer_ids), drafter.config.hidden_size)
    captured = (list(samples.manifest.target_layer_ids), samples.manifest.hidden_size)
    if captured != needed:
        expected = f"the drafter's input layers {needed[0]} with hidden size {needed[1]}"
        raise InvalidRequest("cache", expected=expected, got=captured)
    # The target may have been captured unquantised or in any of its quantised forms.
    schemes = (None, *map(scheme_of, WEIGHTS), *RETIRED_DESCRIPTIONS)
    for cache in samples.caches:
        source = cache.manifest.provenance.get("paceline_answers")  # absent from DeepSpec's caches
        if source and not is_same_model(target, source["fingerprint"], schemes):
            raise InvalidRequest(
                "cache",
                expected=f"hidden states captured from the target's weights ({target.model_id}, fingerprint "
                f"{fingerprint(target.folder, target.layers)[:12]})",
                got=Described(f"other weights ({source.get('model')}, fingerprint {source['fingerprint'][:12]})"),
                hint=legacy_demo.hint(source.get("model", ""), source["fingerprint"], target)
                or "pass --model with the weights that the cache was captured from, or capture a new cache",
            )


def _build_trainer(
    context: RunContext, recipe: Recipe, drafter: HiddenDrafter, samples: SampleSet, target: resolver.LocalModel
) -> Trainer:
    drafter.to(context.device)
    for frozen in checkpoint.PROJECTION if recipe.freeze_projection else ():
        drafter.get_parameter(frozen).requires_grad_(False)
    dtype = compute_dtype(context.device)
    drafter.lm_head = drafter.lm_head.to(dtype)
    head = TargetWeights(target.folder).head().to(context.device, dtype)
    name = f"targets-{context.group.rank}.bin" if context.group.world_size > 1 else "targets.bin"
    distributions = TargetDistributions(head, drafter.vocabulary, samples.lengths, context.out / name)
    return Trainer(context.out, recipe, drafter, samples, distributions, group=context.group)
