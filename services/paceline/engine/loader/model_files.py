"""The files of a model's folder: which of them hold its weights, and what its JSON says. Imports no torch.

Files are chosen as transformers chooses them: one with all weights, or else those an index names, whatever else lies
there.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from paceline.types.errors import InvalidRequest, Unsupported

CONFIG, GENERATION = "config.json", "generation_config.json"
WHOLE, INDEX = "model.safetensors", "model.safetensors.index.json"
PICKLED, PICKLED_INDEX = "pytorch_model.bin", "pytorch_model.bin.index.json"
# What is not weights: configuration, tokenizer and chat templates.
BESIDE = ("*.json", "*.jinja", "*.model", "*.txt", "additional_chat_templates/*.jinja")


def read_json(path: Path) -> dict[str, Any]:
    """An object in a file of a model. Raises InvalidRequest if there is none."""
    try:
        data = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError, RecursionError) as error:
        raise InvalidRequest("model", expected=f"a readable {path.name}", got=str(path), hint=str(error)) from error
    if not isinstance(data, dict):
        raise InvalidRequest("model", expected=f"an object in {path.name}", got=str(path))
    return data


def weight_files(folder: Path) -> list[Path]:
    """The safetensors files with a model's weights.

    Raises InvalidRequest if there are none or if one is missing, Unsupported for an adapter.
    """
    if (folder / "adapter_config.json").is_file():
        raise Unsupported("model", got=f"an adapter: {folder}", hint="merge it into its model")
    files = _chosen(folder, WHOLE, INDEX)
    if not files:
        raise InvalidRequest("model", expected=f"a folder with {WHOLE} or {INDEX}", got=str(folder))
    return files


def pickled_files(folder: Path) -> list[Path]:
    """The pickled files with a model's weights; none if it has safetensors. Raises InvalidRequest if one is missing."""
    if any((folder / name).is_file() for name in (WHOLE, INDEX)):
        return []
    return _chosen(folder, PICKLED, PICKLED_INDEX)


def beside(folder: Path) -> list[Path]:
    """The files of a model that are not its weights."""
    return sorted({path for pattern in BESIDE for path in folder.glob(pattern) if path.is_file()})


def end_tokens(folder: Path) -> list[int]:
    """The tokens that end an answer: those generation_config.json names and those config.json does, for either may have
    been forgotten when a model was trained further.

    Raises InvalidRequest if they are no tokens.
    """
    found: set[int] = set()
    for name in (GENERATION, CONFIG):
        data = read_json(folder / name) if (folder / name).is_file() else {}
        text = data.get("text_config")  # of a model of text and images
        for part in (data, text if isinstance(text, dict) else {}):
            given = part.get("eos_token_id")
            ends = given if isinstance(given, list) else [] if given is None else [given]
            if not all(type(token) is int for token in ends):
                raise InvalidRequest(f"{name}: eos_token_id", expected="a token or a list of them", got=given)
            found.update(ends)
    return sorted(token for token in found if token >= 0)  # some write -1 for none


def _chosen(folder: Path, whole: str, index: str) -> list[Path]:
    if (folder / whole).is_file():
        return [folder / whole]
    if not (folder / index).is_file():
        return []
    places = read_json(folder / index).get("weight_map")
    names = set(places.values()) if isinstance(places, dict) and _are_names(places.values()) else set()
    if not names:
        raise InvalidRequest("model", expected="a weight_map from tensors to files beside it", got=str(folder / index))
    for name in sorted(names):
        if not os.path.isfile(folder / name):  # no error if it cannot be a path
            raise InvalidRequest("model", expected=f"{name}, which {index} names", got=f"none in {folder}")
    return [folder / name for name in sorted(names)]


def _are_names(values: Any) -> bool:
    """Whether all values name files in one folder."""
    return all(isinstance(value, str) and value and value == Path(value).name for value in values)
