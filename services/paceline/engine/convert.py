"""Format conversions. They run in a subprocess so that the caller need not import transformers.

python -m paceline.engine.convert gguf-links|gguf-blocks-0.3|gguf SOURCE.gguf TARGET_FOLDER
python -m paceline.engine.convert pickled SOURCE_FOLDER TARGET_FOLDER
python -m paceline.engine.convert tokenizer SOURCE_FOLDER TARGET_FOLDER
"""

import json
import sys
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from transformers import AutoTokenizer

from paceline.engine.checks import reference
from paceline.engine.layers.block_formats import GGUF_FORMATS
from paceline.engine.loader import subprocesses
from paceline.engine.loader.checkpoint.model_files import (
    CONFIG,
    EARLIER_BLOCK_TYPES,
    INDEX,
    copy_metadata,
    pickled_files,
    read_json,
)
from paceline.engine.loader.checkpoint.model_types import OWN_MODEL_TYPES
from paceline.engine.loader.checkpoint.weights import as_invalid_request, load_pickled
from paceline.engine.loader.gguf.blocks import GgufModel
from paceline.engine.loader.gguf.files import gguf_shards
from paceline.engine.loader.gguf.header import read_header
from paceline.engine.loader.gguf.ollama import translate
from paceline.engine.loader.gguf.origin import naming_an_equivalent
from paceline.engine.loader.gguf.reader import read_gguf
from paceline.engine.loader.gguf.tokenizer import write_gguf_tokenizer


def convert_gguf(source: Path, target: Path, *, expand: bool = True, kept_types: Collection[str] = ()) -> None:
    """Make a model folder from a GGUF model."""
    _convert_gguf_weights(source, target, expand=expand, kept_types=kept_types)
    with as_invalid_request(source):
        write_gguf_tokenizer(source, target)


def _convert_gguf_weights(source: Path, target: Path, *, expand: bool, kept_types: Collection[str] = ()) -> None:
    """Make a model folder without a tokenizer.

    With ``expand``, it gets a safetensors copy, in which only tensors of the ``kept_types`` stay quantised. Otherwise
    it links to the file's tensors. GPT-2 is always expanded, because its matrices are transposed.
    """
    shards = gguf_shards(source)
    stored = read_header(shards)
    header = translate(stored)
    with as_invalid_request(source):
        is_gpt2 = header.metadata["general.architecture"] == "gpt2"
        with naming_an_equivalent(stored.metadata):
            model = None if is_gpt2 else GgufModel(header, kept_types if expand else GGUF_FORMATS)
        if model is None or (expand and model.is_read_by_transformers):
            read_gguf(shards, target.parent).save_pretrained(target)
        elif expand:
            model.write_copy(target)
        else:
            model.write_links(target)


def convert_pickled(source: Path, target: Path) -> None:
    """Convert pickled weights to safetensors, one file at a time."""
    copy_metadata(source, target)
    weight_map: dict[str, str] = {}
    for path, loaded in load_pickled(pickled_files(source)):
        tensors = {name: tensor.clone().contiguous() for name, tensor in loaded.items()}  # unshare tied tensors
        weight_map |= dict.fromkeys(tensors, f"{path.stem}.safetensors")
        save_file(tensors, target / f"{path.stem}.safetensors", metadata={"format": "pt"})
    (target / INDEX).write_text(json.dumps({"metadata": {}, "weight_map": weight_map}))


def convert_tokenizer(source: Path, target: Path) -> None:
    """Convert a tokenizer of any format to tokenizer.json."""
    tokenizer: Any = AutoTokenizer.from_pretrained(str(source), trust_remote_code=False)
    tokenizer.save_pretrained(target)


def main(arguments: list[str]) -> int:
    converters: dict[str, Callable[[Path, Path], None]] = {
        "gguf": convert_gguf,
        "gguf-links": partial(_convert_gguf_weights, expand=False),  # the resolver adds the tokenizer
        "gguf-blocks-0.3": partial(convert_gguf, kept_types=EARLIER_BLOCK_TYPES),
        "pickled": convert_pickled,
        "tokenizer": convert_tokenizer,
    }
    if len(arguments) != 3 or arguments[0] not in converters:
        print(__doc__, file=sys.stderr)  # noqa: T201
        return 1
    kind, source, target = arguments[0], Path(arguments[1]), Path(arguments[2])

    def run() -> None:
        converters[kind](source, target)
        # Llama models load without transformers, so compute their reference logits while it is imported.
        if kind != "tokenizer" and read_json(target / CONFIG).get("model_type") in OWN_MODEL_TYPES:
            reference.store_beside(target, dtype=torch.bfloat16)

    return subprocesses.exit_code(run)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
