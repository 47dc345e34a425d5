"""Finds and reads the files in a model folder, without importing torch.

As in transformers, the weights are the single weight file or else the shards in the index. Other files are ignored.
"""

import json
import os
import re
import shutil
from collections.abc import Callable, Collection
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any

from paceline.common.types.errors import Described, InvalidRequest, Unsupported, reason_of
from paceline.engine.loader.checkpoint.weight_links import has_links, read_links

CONFIG = "config.json"
GENERATION = "generation_config.json"
SAFETENSORS = "model.safetensors"
INDEX = "model.safetensors.index.json"
PICKLED = "pytorch_model.bin"
PICKLED_INDEX = "pytorch_model.bin.index.json"
# Keys of config.json in a folder converted from a quantised GGUF file, whose uint8 tensors hold the file's blocks.
BLOCK_FORMATS = "_block_formats"  # by tensor
NUM_PARAMETERS = "_num_parameters"
GROWTH_BYTES = "_growth_bytes"  # that the tensors of small types gain in memory
TILED_INPUTS = "_tiled_inputs"  # the matrices whose inputs are value heads in llama.cpp's order
# The only types that 0.3.0 kept in blocks. It expanded the others, so files with those had another fingerprint.
EARLIER_BLOCK_TYPES = frozenset({"Q8_0", "Q4_0", "Q4_1", "Q5_0", "Q5_1", "Q4_K", "Q5_K", "Q6_K"})
FROM_GGUF = "_from_gguf"  # a key of tokenizer_config.json, which the conversions of releases up to 58cdeba lack
# In GGUF. They have several kinds of layer, and transformers does not read them for us.
MIXED_ARCHITECTURES = frozenset({"gemma4", "gpt-oss", "lfm2", "qwen35", "qwen35moe", "qwen3next"})
GGUF_ARCHITECTURES = (
    "llama", "mistral3", "smollm3", "granite", "qwen2", "qwen3", "qwen3moe", "phi3", "gemma2", "gemma3", "gpt2",
    *sorted(MIXED_ARCHITECTURES),
)  # fmt: skip
GGUF_SHARD = re.compile(r"(.+)-(\d{5})-of-(\d{5})\.gguf")  # stem, number, count
_WEIGHT_FILE = re.compile(r"[^/]+\.safetensors|pytorch_model[^/]*\.bin")
# Everything but the weights: configuration, tokenizer and chat templates.
METADATA_PATTERNS = ("*.json", "*.jinja", "*.model", "*.txt", "additional_chat_templates/*.jinja")


def read_json(path: Path) -> dict[str, Any]:
    """Read a JSON object. Raises InvalidRequest if the file is unreadable or holds anything else."""
    try:
        data = json.loads(path.read_text(encoding="utf-8"))
    except (OSError, ValueError, RecursionError) as error:
        problem = f"{path} cannot be read: {reason_of(error)}"
        raise InvalidRequest("model", problem=problem, hint="check the path, or download the model again") from error
    if not isinstance(data, dict):
        raise InvalidRequest("model", problem=f"{path} does not contain a JSON object", hint="download the model again")
    return data


def is_checkpoint(names: Collection[str]) -> bool:
    """Whether these files include a configuration and weights. Many GGUF repositories have only the former."""
    return CONFIG in names and any(map(_WEIGHT_FILE.fullmatch, names))


def refuse_peft_adapter(folder: Path) -> None:
    if (folder / "adapter_config.json").is_file():
        problem = f"{folder} holds an adapter, not a whole model"
        raise Unsupported("model", problem=problem, hint="merge it into its base model")


def weight_files(folder: Path) -> list[Path]:
    """Return the files with the weights. Raises InvalidRequest if any is missing, and Unsupported for an adapter."""
    if has_links(folder):
        return read_links(folder).files
    refuse_peft_adapter(folder)
    files = _find_weights(folder, SAFETENSORS, INDEX)
    if not files:
        raise InvalidRequest("model", expected=f"a folder with {SAFETENSORS} or {INDEX}", got=str(folder))
    return files


def stored_bytes(folder: Path) -> int:
    """Return the size of the stored weights. Raises as ``weight_files``."""
    if has_links(folder):
        return sum(link.num_bytes for link in read_links(folder).tensors.values())
    return sum(path.stat().st_size for path in weight_files(folder))


def stored_tensor_names(folder: Path) -> list[str]:
    """List the tensors of a folder. A damaged one has none; loading it reports what is wrong."""
    from safetensors import SafetensorError, safe_open  # noqa: PLC0415  # a router lacks it

    try:
        if has_links(folder):
            return list(read_links(folder).tensors)
        if (folder / SAFETENSORS).is_file():
            with safe_open(folder / SAFETENSORS, "numpy") as file:
                return list(file.keys())
        weight_map = read_json(folder / INDEX).get("weight_map")
    except OSError, SafetensorError, InvalidRequest:
        return []
    return list(weight_map) if isinstance(weight_map, dict) else []


def pickled_files(folder: Path) -> list[Path]:
    """Return the pickled weight files, or none if there are safetensors. Raises InvalidRequest if any is missing."""
    if any((folder / name).is_file() for name in (SAFETENSORS, INDEX)):
        return []
    return _find_weights(folder, PICKLED, PICKLED_INDEX)


def weight_names(folder: Path, exists: Callable[[str], bool]) -> list[str]:
    """Return the names of the safetensors files, or else of the pickled ones. Only their index has to be in ``folder``.

    Raises InvalidRequest if the index names a file that does not exist.
    """
    return _weight_names(folder, SAFETENSORS, INDEX, exists) or _weight_names(folder, PICKLED, PICKLED_INDEX, exists)


def is_metadata(name: str) -> bool:
    """Return whether ``metadata_files`` would list a file with this relative path."""
    return any(fnmatchcase(name, pattern) and name.count("/") == pattern.count("/") for pattern in METADATA_PATTERNS)


def metadata_files(folder: Path) -> list[Path]:
    return sorted({path for pattern in METADATA_PATTERNS for path in folder.glob(pattern) if path.is_file()})


def copy_metadata(source: Path, target: Path) -> None:
    """Copy everything but the weights and their index."""
    target.mkdir(exist_ok=True)
    for path in metadata_files(source):
        if path.name not in (INDEX, PICKLED_INDEX):
            copy = target / path.relative_to(source)
            copy.parent.mkdir(exist_ok=True)
            shutil.copyfile(path, copy)


def read_eos_token_ids(folder: Path) -> list[int]:
    """Merge the EOS ids of generation_config.json and config.json, since fine-tunes often update only one of them."""
    eos_ids: set[int] = set()
    for name in (GENERATION, CONFIG):
        data = read_json(folder / name) if (folder / name).is_file() else {}
        text = data.get("text_config")  # present in multimodal models
        for part in (data, text if isinstance(text, dict) else {}):
            value = part.get("eos_token_id")
            ids = value if isinstance(value, list) else [] if value is None else [value]
            if not all(type(token) is int for token in ids):
                raise InvalidRequest(f"{name}: eos_token_id", expected="a token or a list of them", got=value)
            eos_ids.update(ids)
    return sorted(token for token in eos_ids if token >= 0)  # some models use -1 for none


def _find_weights(folder: Path, single: str, index: str) -> list[Path]:
    return [folder / name for name in _weight_names(folder, single, index, partial(_is_file, folder))]


def _is_file(folder: Path, name: str) -> bool:
    return os.path.isfile(folder / name)  # unlike Path.is_file, never raises for an invalid path


def _weight_names(folder: Path, single: str, index: str, exists: Callable[[str], bool]) -> list[str]:
    if exists(single):
        return [single]
    if not exists(index):
        return []
    weight_map = read_json(folder / index).get("weight_map")
    values = list(weight_map.values()) if isinstance(weight_map, dict) else []
    if not values or not all(isinstance(value, str) and value and value == Path(value).name for value in values):
        raise InvalidRequest("model", expected="a weight_map with files in the same folder", got=str(folder / index))
    names = sorted(set(values))
    for name in names:
        if not exists(name):
            expected = f"{name}, which {index} names"
            got = Described(f"no such file in {folder}")
            raise InvalidRequest("model", expected=expected, got=got, hint="download the model again")
    return names
