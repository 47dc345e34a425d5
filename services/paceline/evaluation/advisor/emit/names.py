"""Translates Paceline's model names, which other systems and other working directories cannot resolve."""

import os
from dataclasses import dataclass
from pathlib import Path

from paceline.engine.loader import names, resolver
from paceline.engine.loader.gguf import files as gguf_files
from paceline.engine.loader.hub import download as hub
from paceline.evaluation.advisor.advice import DrafterOption, Target
from paceline.evaluation.advisor.emit.settings import Command, Inexpressible, Note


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
        if not self.is_local:
            return bool(self.quantisation)
        return gguf_files.has_suffix(self.location) or gguf_files.is_gguf(Path(self.location))

    @property
    def stem(self) -> str:
        return os.path.basename(self.location).removesuffix(".gguf")


def absolute(path: str) -> str:
    return os.path.abspath(os.path.expanduser(path))


def local_path(name: str) -> str | None:
    """Return the folder or file that a model name refers to, if any, without its ``@layers=N``."""
    parsed = names.parse(name)
    base = parsed.base
    is_general = base == names.GENERAL and names.adapter_folder(base) == names.GENERAL_ADAPTER
    if base == names.DEMO or is_general or names.is_fake(base) or parsed.hub_id:
        return None
    path = absolute(base)
    return path if os.path.exists(path) else absolute(str(parsed.local_path or base))  # Ollama's names are no paths


def portable(name: str) -> str:
    """Return a Paceline model name that does not depend on the working directory."""
    path = local_path(name)
    return path + names.parse(name).suffix if path else name


def foreign(name: str) -> Model:
    """Describe a model for another system. Raises Inexpressible."""
    parsed = names.parse(name)
    if parsed.layers is not None or names.is_fake(name):
        raise Inexpressible(f"Only Paceline can run the model {name}.")
    if name == names.DEMO:
        return Model(names.DEMO_REPOSITORY, names.DEMO_REVISION)
    if names.adapter_folder(name):
        return Model(str(resolver.fetch(name).absolute()))  # the merged checkpoint
    hub_id = parsed.hub_id
    if hub_id is None:
        return Model(absolute(str(parsed.local_path or name)))
    is_plain_tag = (hub_id.quantisation or "").isidentifier()
    if not is_plain_tag and (cached := hub.cached_model(hub_id)) and cached.is_file():
        return Model(str(cached))  # another system might select another file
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
