"""Translates Paceline's model names, which other systems and other working directories cannot resolve."""

from __future__ import annotations

import os
from dataclasses import dataclass

from paceline.advisor.advice import DrafterOption, Target
from paceline.advisor.emit.settings import Command, Inexpressible, Note
from paceline.engine.loader import resolver
from paceline.engine.loader.hub import HubId


@dataclass(frozen=True, slots=True)
class Model:
    location: str  # a repository on the Hugging Face hub, or an absolute path
    revision: str | None = None
    quantisation: str | None = None  # selects a GGUF file of the repository

    @property
    def is_local(self) -> bool:
        return os.path.isabs(self.location)

    @property
    def is_gguf(self) -> bool:
        return bool(self.quantisation) or (self.is_local and self.location.endswith(".gguf"))

    @property
    def stem(self) -> str:
        return os.path.basename(self.location).removesuffix(".gguf")


def absolute(path: str) -> str:
    return os.path.abspath(os.path.expanduser(path))


def local_path(name: str) -> str | None:
    """Return the folder or file that a model name refers to, if any, without its ``@layers=N``."""
    base = resolver.parse(name).base
    is_general = base == resolver.GENERAL and resolver.adapter_folder(base) == resolver.GENERAL_ADAPTER
    if base == resolver.DEMO or is_general or resolver.is_fake(base):
        return None
    path = absolute(base)
    return path if os.path.exists(path) or base.endswith(".gguf") or not HubId.parse(base) else None


def portable(name: str) -> str:
    """Return a Paceline model name that does not depend on the working directory."""
    path = local_path(name)
    return path + resolver.parse(name).suffix if path else name


def foreign(name: str) -> Model:
    """Describe a model for another system. Raises Inexpressible."""
    if resolver.parse(name).layers is not None or resolver.is_fake(name):
        raise Inexpressible(f"Only Paceline can run the model {name}.")
    if name == resolver.DEMO:
        return Model(resolver.DEMO_REPOSITORY, resolver.DEMO_REVISION)
    if resolver.adapter_folder(name):
        return Model(str(resolver.fetch(name).absolute()))  # the merged checkpoint
    hub_id = HubId.parse(name)
    if hub_id is None or local_path(name):
        return Model(absolute(name))
    return Model(hub_id.repository, hub_id.revision, hub_id.quantisation)


def safetensors(name: str, notes: list[Note], role: str = "target") -> Model:
    """Like ``foreign``, but replace a GGUF file by a folder that the user must provide."""
    model = foreign(name)
    if not model.is_gguf:
        return model
    folder = f"./{model.stem}-{role}"
    notes.append(f"{name} is in GGUF format. Put the safetensors model that it was made from in {folder}.")
    return Model(folder)


def exported(target: Target, candidate: DrafterOption, verifier: Model, form: str, notes: list[Note]) -> str:
    """Return the folder of a checkpoint in another system's format, and note the command that writes it."""
    checkpoint = absolute(candidate.model)
    folder = f"./{os.path.basename(checkpoint)}-{form}"
    options = ["--model", portable(target.model), "--verifier", verifier.location, "--format", form]
    notes += ["Export the drafter first:", Command(["paceline", "drafter", "export", checkpoint, folder, *options])]
    return folder
