"""A folder's tensors, mapped into memory one by one, and whether they are a model's.

Each has a mapping of its own, so that what has been read of the file is given back with the last reference to it: a
model that is packed layer by layer is never held twice.
"""

from __future__ import annotations

import json
import math
import mmap
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from paceline.engine.loader.model_files import weight_files
from paceline.types.errors import InvalidRequest, PacelineError, Unsupported

_FLOATS = {"BF16": torch.bfloat16, "F16": torch.float16, "F32": torch.float32, "F64": torch.float64}
_OTHERS = {  # of masks, positions and the like
    "I64": torch.int64, "I32": torch.int32, "I16": torch.int16, "I8": torch.int8, "U8": torch.uint8, "BOOL": torch.bool
}  # fmt: skip
_LENGTH_BYTES = 8
_LAYER = re.compile(r"(?:^|\.)(\d+)\.")  # the first number in a tensor's name
_TOLD = 3  # names in an error

Misshapen = tuple[str, Iterable[int], Iterable[int]]  # name, shape in the file, shape of the model


def unpickled(paths: Iterable[Path]) -> Iterator[tuple[Path, dict[str, Tensor]]]:
    """The tensors of pickled files, by name and one file at a time. Nothing in them is run.

    Raises InvalidRequest if they hold anything but tensors, or a tensor twice.
    """
    places: dict[str, Path] = {}
    for path in paths:
        try:
            data = torch.load(path, map_location="cpu", weights_only=True)
        except Exception as error:  # it may raise anything over a broken file
            hint = "convert it to safetensors where it comes from"
            raise InvalidRequest(path.name, expected="a pickle of tensors alone", got=str(path), hint=hint) from error
        if not isinstance(data, dict) or not all(isinstance(each, Tensor) for each in data.values()):
            raise InvalidRequest(path.name, expected="tensors by name", got=type(data).__name__)
        for name in data:
            _place_once(places, name, path)
        yield path, data


def _place_once(places: dict[str, Path], name: str, path: Path) -> None:
    if name in places:
        got = f"{places[name].name} and {path.name} with it"
        raise InvalidRequest("model", expected=f"{name} in one file", got=got)
    places[name] = path


def require_accounted(*, missing: Iterable[str], misshapen: Iterable[Misshapen], unexpected: Iterable[str]) -> None:
    """Raises InvalidRequest unless a model got each of its tensors, and its files hold no others."""
    shapes = [f"{name} of {list(found)}, not {list(wanted)}" for name, found, wanted in misshapen]
    for expected, got, names in (
        ("weights for every layer", "none for ", missing),
        ("weights that config.json fits", "", shapes),
        ("no weights that config.json knows nothing of", "", unexpected),
    ):
        told = sorted(names)
        if told:
            more = f" and {len(told) - _TOLD} more" if len(told) > _TOLD else ""
            raise InvalidRequest("model", expected=expected, got=got + ", ".join(told[:_TOLD]) + more)


@contextmanager
def refusing(source: Path | str, field: str = "model") -> Iterator[None]:
    """Tell what a library has against a model in one line, as InvalidRequest."""
    try:
        yield
    except PacelineError:
        raise
    except Exception as error:  # it may raise anything over a broken file
        words = " ".join(str(error).split()) or type(error).__name__
        raise InvalidRequest(field, expected="one that can be read", got=str(source), hint=words) from error


def empty_model(config: Any, sizes: Collection[int]) -> Any:
    """transformers' causal language model of a configuration, without weights.

    Args:
        sizes: numbers in each tensor at hand.

    Raises InvalidRequest if they can't be all of its weights: to make up the others might take all memory, or forever.
    """
    from transformers import AutoModelForCausalLM  # noqa: PLC0415  # seconds

    auto: Any = AutoModelForCausalLM
    if config.get_text_config().num_hidden_layers <= len(sizes):
        with torch.device("meta"):
            # Attention is what suits the model, whatever its configuration names: that may be code to be fetched.
            model = auto.from_config(config, attn_implementation=None, trust_remote_code=False)
        if sum(parameter.numel() for parameter in model.parameters()) <= 2 * sum(sizes):  # some are not yet tied
            return model
    got = f"{len(sizes)} tensors, of {sum(sizes)} numbers"
    raise InvalidRequest("model", expected="weights for all that its configuration describes", got=got)


def cut_off(name: str, kept: int, layers: int) -> bool:
    """Whether a tensor is of a layer that was left out of so many."""
    found = _LAYER.search(name)
    return found is not None and kept <= int(found[1]) < layers


@dataclass(frozen=True, slots=True)
class _Place:
    """Where a tensor lies."""

    path: Path
    start: int  # bytes from the beginning of the file
    shape: tuple[int, ...]
    dtype: torch.dtype

    @property
    def numbers(self) -> int:
        return math.prod(self.shape)


class Weights:
    """The tensors of a folder with safetensors weights, by name. Those in it (``in``) are floating point numbers, as
    weights are."""

    def __init__(self, folder: Path, *, quantised: bool = False) -> None:
        """Reads no more than what tells where they are.

        Args:
            quantised: whether weights may be integers.

        Raises what ``weight_files`` raises, InvalidRequest for files that are broken or hold a tensor twice, and
        Unsupported for quantised weights.
        """
        self._places: dict[str, _Place] = {}
        files: dict[str, Path] = {}
        for path in weight_files(folder):
            for name, place in _read_header(path, quantised=quantised).items():
                _place_once(files, name, path)
                self._places[name] = place

    def __contains__(self, name: str) -> bool:
        return name in self._places and self._places[name].dtype.is_floating_point

    @property
    def shapes(self) -> Mapping[str, tuple[int, ...]]:
        """Of all tensors, by name."""
        return {name: place.shape for name, place in self._places.items()}

    def tensor(self, name: str) -> Tensor:
        """A tensor, read as it is used. It may be written to, which leaves the file alone."""
        place = self._places[name]
        if not place.numbers:
            return torch.empty(place.shape, dtype=place.dtype)
        begin = place.start % mmap.ALLOCATIONGRANULARITY
        length = begin + place.numbers * place.dtype.itemsize
        with place.path.open("rb") as file:
            memory = mmap.mmap(file.fileno(), length, access=mmap.ACCESS_COPY, offset=place.start - begin)
        flat = torch.frombuffer(memory, dtype=place.dtype, count=place.numbers, offset=begin)
        return flat.view(place.shape)  # keeps the mapping alive


def _read_header(path: Path, *, quantised: bool) -> dict[str, _Place]:
    try:
        with safe_open(path, framework="pt"):  # which looks whether places, shapes and the file's size agree
            pass
    except (SafetensorError, OSError, ValueError) as error:
        raise InvalidRequest("model", expected="whole safetensors files", got=str(path), hint=str(error)) from error
    with path.open("rb") as file:
        length = int.from_bytes(file.read(_LENGTH_BYTES), "little")
        entries: dict[str, Any] = json.loads(file.read(length))
    places = {}
    for name, entry in entries.items():
        if name == "__metadata__":
            continue
        dtype = _FLOATS.get(entry["dtype"]) or _OTHERS.get(entry["dtype"])
        if dtype is None or (not quantised and not dtype.is_floating_point and name.endswith(".weight")):
            hint = "take the model in bfloat16 or float32; engine.weights quantises it"
            raise Unsupported("model", got=f"quantised weights: {name} in {entry['dtype']}", hint=hint)
        places[name] = _Place(path, _LENGTH_BYTES + length + entry["data_offsets"][0], tuple(entry["shape"]), dtype)
    return places
