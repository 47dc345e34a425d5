"""Conversions that need transformers, as a program of their own so that their callers do not.

python -m paceline.engine.loader.convert gguf SOURCE.gguf TARGET_FOLDER
python -m paceline.engine.loader.convert pickled SOURCE_FOLDER TARGET_FOLDER
python -m paceline.engine.loader.convert tokenizer SOURCE_FOLDER TARGET_FOLDER
"""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from transformers import AutoTokenizer

from paceline.engine.loader import models, reference
from paceline.engine.loader.gguf import read_gguf
from paceline.engine.loader.model_files import INDEX, PICKLED_INDEX, beside, pickled_files
from paceline.engine.loader.weights import unpickled


def convert_gguf(source: Path, target: Path) -> None:
    """Write a GGUF file's model and tokenizer as a folder of safetensors and tokenizer.json."""
    model, tokenizer = read_gguf(models.gguf_shards(source), target.parent)
    model.save_pretrained(target)
    tokenizer.save_pretrained(target)


def convert_pickled(source: Path, target: Path) -> None:
    """Write a folder of pickled weights as one of safetensors, file by file."""
    target.mkdir()
    for path in beside(source):
        if path.name != PICKLED_INDEX:
            copy = target / path.relative_to(source)
            copy.parent.mkdir(exist_ok=True)
            shutil.copyfile(path, copy)
    places: dict[str, str] = {}
    for path, found in unpickled(pickled_files(source)):
        tensors = {name: tensor.clone().contiguous() for name, tensor in found.items()}  # tied ones apart
        places |= dict.fromkeys(tensors, f"{path.stem}.safetensors")
        save_file(tensors, target / f"{path.stem}.safetensors", metadata={"format": "pt"})
    (target / INDEX).write_text(json.dumps({"metadata": {}, "weight_map": places}))


def convert_tokenizer(source: Path, target: Path) -> None:
    """Write a folder's tokenizer as tokenizer.json, whatever form it had."""
    tokenizer: Any = AutoTokenizer.from_pretrained(str(source), trust_remote_code=False)
    tokenizer.save_pretrained(target)


def main(arguments: list[str]) -> int:
    """Entry point; returns the exit code."""
    verbs = {"gguf": convert_gguf, "pickled": convert_pickled, "tokenizer": convert_tokenizer}
    if len(arguments) != 3 or arguments[0] not in verbs:
        print(__doc__, file=sys.stderr)  # noqa: T201
        return 1
    verb, source, target = arguments[0], Path(arguments[1]), Path(arguments[2])

    def run() -> None:
        verbs[verb](source, target)
        if verb != "tokenizer":  # while transformers is at hand, for the dtype that models run in unless told otherwise
            reference.kept(target, dtype=torch.bfloat16, layers=None)

    return models.exit_code(run)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
