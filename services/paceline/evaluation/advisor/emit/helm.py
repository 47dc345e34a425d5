"""Values for Paceline's Helm chart."""

import os
from typing import Any

from paceline.common.types.capabilities import VLLM
from paceline.engine.loader import names
from paceline.evaluation.advisor.advice import CHECKPOINT_METHODS, DrafterOption, Target
from paceline.evaluation.advisor.emit.names import absolute, local_path
from paceline.evaluation.advisor.emit.settings import Command, Note, Settings, as_yaml
from paceline.evaluation.advisor.emit.up import engine_options
from paceline.local.spec import NO_MODEL, SELF, SHIPPED

_CLAIM = "models"
_TARGETS, _DRAFTERS = "/models", "/models/drafters"  # apart, since two folders may have the same name
_SHIPPED_IN_IMAGES = "/opt/paceline/drafters"
_GPU = "nvidia.com/gpu"
_INSTALL = ("helm", "install", "paceline", "deploy/helm/paceline", "--set", "image.repository=REPOSITORY")


def write(target: Target, candidate: DrafterOption | None) -> Settings:
    """Raises Inexpressible."""
    copies: dict[str, str] = {}
    pool: dict[str, Any] = {"model": _in_pod(target.model, _TARGETS, copies)}
    engine = engine_options(target, candidate)
    verifier: dict[str, Any] = {"config": {"engine": engine}} if engine else {}
    draft: dict[str, Any] = {}
    if candidate and candidate.method in CHECKPOINT_METHODS:
        pool["drafter"] = {"kind": candidate.method, "checkpoint": _checkpoint_in_pod(candidate.model, copies)}
    elif candidate and candidate.method == "model":
        draft["draftModel"] = _in_pod(candidate.model, _DRAFTERS, copies)
    elif candidate and candidate.method == "self":
        draft["draftModel"] = SELF
    else:
        draft["draftModel"] = NO_MODEL

    notes: list[Note] = ["Install it with:", Command([*_INSTALL, "--values", "FILE"])]
    notes.append("Take each pool's `resources` from `paceline plan`. For a gated model, set pool.models.tokenSecret.")
    if target.engine == VLLM:
        verifier["device"] = _GPU
        if candidate and candidate.method != "ngram":
            draft["device"] = _GPU
            notes.append("Pods do not share a GPU, so the draft pool takes a second one. A MIG slice also works.")
    if copies:
        pool["models"] = {"claim": _CLAIM}
        notes.append(f"Pods cannot read local files. Create the claim `{_CLAIM}`, which they mount at {_TARGETS}.")
        notes += [f"Copy {source} to {destination}." for destination, source in copies.items()]
    values = {"pool": pool, "verifiers": {"main": verifier}, "drafts": {"main": draft if candidate else None}}
    return Settings(as_yaml(values), notes)


def _in_pod(name: str, folder: str, copies: dict[str, str]) -> str:
    path = local_path(name)
    return _copied(path, folder, copies) + names.parse(name).suffix if path else name


def _checkpoint_in_pod(checkpoint: str, copies: dict[str, str]) -> str:
    path = absolute(checkpoint)
    for shipped in SHIPPED.values():
        if os.path.realpath(path) == os.path.realpath(shipped):
            return f"{_SHIPPED_IN_IMAGES}/{shipped.name}"
    return _copied(path, _DRAFTERS, copies)


def _copied(path: str, folder: str, copies: dict[str, str]) -> str:
    destination = f"{folder}/{os.path.basename(path)}"
    copies[destination] = path
    return destination
