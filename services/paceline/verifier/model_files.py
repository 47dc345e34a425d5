"""Reads the files that a verifier's configuration adds to its model."""

import os
from pathlib import Path

from paceline.common.config.verifier import VerifierConfig
from paceline.common.types.errors import InvalidRequest, Unsupported, quoted
from paceline.drafters.hidden.loading import read_projector
from paceline.engine.layers.projection import Projector
from paceline.engine.loader.defaults.template_files import load_template
from paceline.engine.loader.overrides import Overrides


def read_overrides(config: VerifierConfig) -> Overrides:
    template = config.chat_template and load_template(config.chat_template, "chat_template")
    return Overrides(template, config.sampling_source, config.sampling.model_dump(exclude_none=True))


def read_projectors(config: VerifierConfig) -> list[Projector]:
    return [_read_projector(folder) for folder in config.projectors]


def _read_projector(folder: str) -> Projector:
    try:
        return read_projector(Path(os.path.expanduser(folder)))
    except (InvalidRequest, Unsupported) as error:
        problem = f"{quoted(folder)} is not the folder of a hidden-state drafter ({error})"
        raise InvalidRequest("projectors", problem=problem) from error
