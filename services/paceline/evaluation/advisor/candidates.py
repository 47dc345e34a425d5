"""Chooses the drafters to evaluate, and checks them against the target before any weights are downloaded."""

import os
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import cast

from paceline.common.types.errors import InvalidRequest, PacelineError, Unsupported, quoted
from paceline.common.types.workers import AUTO
from paceline.drafters.hidden.loading import read_projector
from paceline.drafters.selection import checkpoint_kind, default_draft_weights
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.engine.loader import resolver
from paceline.engine.loader.footprint import Footprint, footprint
from paceline.engine.loader.names import DEMO, DEMO_REPOSITORY, GENERAL, parse
from paceline.engine.loader.tokenizer import served_files
from paceline.evaluation.advisor.advice import CHECKPOINT_METHODS, DrafterOption, Method, SkippedCandidate, Target
from paceline.local import catalogue
from paceline.local.adapted_drafts import all_adapted
from paceline.local.preflight import locate_models, needs_translation
from paceline.local.spec import NO_MODEL, SELF, SELF_WEIGHTS

NGRAM = DrafterOption("ngram", "ngram")
SELF_DRAFT = DrafterOption(SELF, "self")
_DTYPE = "bfloat16"
_NO_FOOTPRINT = Footprint(0, 0, 0, 0)


class ModelFiles:
    """The configuration and tokenizer of the target and its draft models, whose weights may not be on disk yet."""

    def __init__(self, target: str, progress: resolver.Progress) -> None:
        self._target = target
        self._progress = progress
        self._located = locate_models([target], progress)

    @property
    def target(self) -> resolver.LocalModel | None:
        """None for a fake model."""
        return self._located.get(self._target)

    def target_tokenizer(self) -> dict[str, bytes]:
        return served_files(self.target) if self.target else fake_tokenizer_files()

    def add_draft_model(self, name: str) -> bool:
        """Return whether it needs translation. Raises InvalidRequest if it is invalid, or else Unavailable."""
        self._located |= locate_models([name], self._progress)
        return needs_translation(name, self._target, self._located)

    def target_footprint(self, weights: str) -> Footprint:
        return footprint(self.target, _DTYPE, weights) if self.target else _NO_FOOTPRINT

    def draft_footprint(self, candidate: DrafterOption, *, on_gpu: bool) -> Footprint:
        if candidate.method == "self":
            return self.target_footprint(SELF_WEIGHTS)
        if candidate.method in CHECKPOINT_METHODS:
            return footprint(resolver.LocalModel(Path(candidate.model), ""), _DTYPE)
        model = self._located.get(candidate.model)
        if model is None:
            return _NO_FOOTPRINT
        if model.is_block_quantised:
            return footprint(model, _DTYPE)
        return footprint(model, _DTYPE, default_draft_weights("cuda" if on_gpu else "cpu", _DTYPE))


def given_candidates(draft_models: Sequence[str], checkpoints: Sequence[str]) -> list[DrafterOption]:
    """Raises InvalidRequest for a folder that holds no drafter."""
    models = [_draft_model(name) for name in draft_models if name != NO_MODEL]
    return [*models, *(_checkpoint(name) for name in checkpoints if name != NO_MODEL)]


def suggested_candidates(target: Target, files: ModelFiles, *, shipped: bool) -> list[DrafterOption]:
    folder = catalogue.shipped_drafter(files.target) if shipped and files.target else None
    checkpoints = [_checkpoint(str(folder))] if folder else []
    # Translation chooses each token on the host, which a GPU's step times do not cover.
    entries = catalogue.draft_models(target.model) if target.engine == "native" else catalogue.siblings(target.model)
    models = [DrafterOption(entry.name, "model", entry.model, entry.source) for entry in entries]
    if files.target is not None:
        if any(catalogue.bundled_adapter(entry.kind, files.target) for entry in entries):
            models.append(_draft_model(GENERAL))
        models += [_draft_model(str(adapter)) for adapter in all_adapted(files.target)]
    return [*models, *checkpoints, SELF_DRAFT]


def select_candidates(
    target: Target,
    files: ModelFiles,
    given: Sequence[DrafterOption],
    suggested: Sequence[DrafterOption],
    check_costs: Callable[[DrafterOption], None],
) -> tuple[list[DrafterOption], list[SkippedCandidate]]:
    """Return the usable candidates, and the suggestions that are not. An unusable given one raises PacelineError."""
    unique: dict[tuple[str, str], DrafterOption] = {}
    for candidate in (NGRAM, *given, *suggested):
        model = DEMO if candidate.model == DEMO_REPOSITORY else candidate.model
        unique.setdefault((candidate.method, model), candidate)
    selected, skipped = [], []
    for candidate in unique.values():
        try:
            check_costs(candidate)
            selected.append(_checked(candidate, target, files))
        except PacelineError as error:
            if candidate in given:
                raise
            skipped.append(SkippedCandidate(candidate, str(error)))
    names = Counter(candidate.name for candidate in selected)
    return [
        replace(item, name=item.model) if item.model and names[item.name] > 1 else item for item in selected
    ], skipped


def _checked(candidate: DrafterOption, target: Target, files: ModelFiles) -> DrafterOption:
    if candidate.method == "model":
        return replace(candidate, is_translated=files.add_draft_model(candidate.model))
    if candidate.method in CHECKPOINT_METHODS:
        with as_checkpoint_error(candidate.model):
            read_projector(Path(candidate.model))
    elif candidate.method == "self" and (target.engine != "native" or target.weights == SELF_WEIGHTS):
        hint = "a 4-bit copy is faster only than a target with more bits, on a CPU"
        raise InvalidRequest("--draft-model", expected="a smaller model", got=SELF, hint=hint)
    return candidate


@contextmanager
def as_checkpoint_error(folder: str) -> Iterator[None]:
    """Name the option and the folder in an error of the checkpoint's loader."""
    try:
        yield
    except (InvalidRequest, Unsupported) as error:
        problem = f"{quoted(folder)} is not a valid drafter ({error})"
        raise InvalidRequest("--drafter-checkpoint", problem=problem) from error


def _draft_model(name: str) -> DrafterOption:
    if name == SELF and not os.path.isdir(SELF):
        return SELF_DRAFT
    if name == AUTO and not os.path.isdir(AUTO):
        hint = "--suggest evaluates the drafts that `auto` chooses from"
        raise InvalidRequest("--draft-model", expected="a model or `self`", got=name, hint=hint)
    return DrafterOption(parse(name).model_id.rpartition("/")[2], "model", name)


def _checkpoint(name: str) -> DrafterOption:
    folder = Path(os.path.expanduser(name)).resolve()
    kind = checkpoint_kind(folder, "--drafter-checkpoint")
    if kind not in CHECKPOINT_METHODS:
        raise InvalidRequest("--drafter-checkpoint", expected=f"one of {', '.join(CHECKPOINT_METHODS)}", got=kind)
    return DrafterOption(folder.name, cast(Method, kind), str(folder))
