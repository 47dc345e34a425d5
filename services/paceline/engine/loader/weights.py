"""Memory-maps a model's tensors and checks them against its configuration.

Each tensor has its own mapping, which is released with its last reference. A model that is packed layer by layer is
therefore never in memory twice.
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
_OTHERS = {  # masks, position ids and similar buffers
    "I64": torch.int64, "I32": torch.int32, "I16": torch.int16, "I8": torch.int8, "U8": torch.uint8, "BOOL": torch.bool
}  # fmt: skip
_LENGTH_BYTES = 8
_LAYER = re.compile(r"(?:^|\.)(\d+)\.")  # the first number in a tensor's name
_MAX_NAMES_IN_ERROR = 3

ShapeMismatch = tuple[str, Iterable[int], Iterable[int]]  # name, shape in the file, shape in the model


def load_pickled(paths: Iterable[Path]) -> Iterator[tuple[Path, dict[str, Tensor]]]:
    """Load pickled tensors one file at a time, without executing any code in them.

    Raises InvalidRequest if a file holds anything but tensors, or a tensor is in two files.
    """
    locations: dict[str, Path] = {}
    for path in paths:
        try:
            data = torch.load(path, map_location="cpu", weights_only=True)
        except Exception as error:  # a corrupt file can raise anything
            hint = "convert it to safetensors in the environment that created it"
            raise InvalidRequest(path.name, expected="a pickle of only tensors", got=str(path), hint=hint) from error
        if not isinstance(data, dict) or not all(isinstance(value, Tensor) for value in data.values()):
            raise InvalidRequest(path.name, expected="tensors by name", got=type(data).__name__)
        for name in data:
            _register_once(locations, name, path)
        yield path, data


def _register_once(locations: dict[str, Path], name: str, path: Path) -> None:
    if name in locations:
        raise InvalidRequest("model", expected=f"{name} in one file", got=f"{locations[name].name} and {path.name}")
    locations[name] = path


def require_exact_weights(
    *, missing: Iterable[str], mismatched: Iterable[ShapeMismatch], unexpected: Iterable[str]
) -> None:
    """Raises InvalidRequest unless the files contain exactly the model's tensors, in the right shapes."""
    shapes = [f"{name} of {list(found)}, not {list(wanted)}" for name, found, wanted in mismatched]
    for expected, got, names in (
        ("weights for every layer", "none for ", missing),
        ("weights that match config.json", "", shapes),
        ("only weights that config.json describes", "", unexpected),
    ):
        if listed := sorted(names):
            num_omitted = len(listed) - _MAX_NAMES_IN_ERROR
            more = f" and {num_omitted} more" if num_omitted > 0 else ""
            raise InvalidRequest("model", expected=expected, got=got + ", ".join(listed[:_MAX_NAMES_IN_ERROR]) + more)


@contextmanager
def as_invalid_request(source: Path | str, field: str = "model") -> Iterator[None]:
    """Convert a library's exception about a model to a one-line InvalidRequest."""
    try:
        yield
    except PacelineError:
        raise
    except Exception as error:  # a corrupt file can raise anything
        message = " ".join(str(error).split()) or type(error).__name__
        raise InvalidRequest(field, expected="a loadable model", got=str(source), hint=message) from error


def meta_model(config: Any) -> Any:
    """Build a transformers causal LM on the meta device."""
    from transformers import AutoModelForCausalLM  # noqa: PLC0415  # takes seconds to import

    auto: Any = AutoModelForCausalLM
    with torch.device("meta"):
        # Ignore the configured attention implementation, which may name remote code.
        return auto.from_config(config, attn_implementation=None, trust_remote_code=False)


def empty_model(config: Any, sizes: Collection[int]) -> Any:
    """Return ``meta_model``, given the element counts of the available tensors.

    Raises InvalidRequest if they are far too few, since initialising the rest could exhaust memory or take forever.
    """
    if config.get_text_config().num_hidden_layers <= len(sizes):
        model = meta_model(config)
        num_elements = sum(parameter.numel() for parameter in model.parameters())
        if num_elements <= 2 * sum(sizes):  # tied weights still count twice
            return model
    got = f"{len(sizes)} tensors with {sum(sizes)} elements"
    raise InvalidRequest("model", expected="weights for all that its configuration describes", got=got)


def is_dropped_layer(name: str, num_loaded: int, layers: int) -> bool:
    """Return whether a tensor belongs to a layer that is dropped when only ``num_loaded`` of ``layers`` are loaded."""
    found = _LAYER.search(name)
    return found is not None and num_loaded <= int(found[1]) < layers


@dataclass(frozen=True, slots=True)
class _TensorLocation:
    path: Path
    start: int  # bytes from the beginning of the file
    shape: tuple[int, ...]
    dtype: torch.dtype

    @property
    def numel(self) -> int:
        return math.prod(self.shape)


class Weights:
    """The tensors of a safetensors folder, by name. ``in`` is true only for floating-point tensors."""

    def __init__(self, folder: Path, *, quantised: bool = False) -> None:
        """Read only the headers. ``quantised`` permits integer weights, which otherwise raise Unsupported.

        Raises InvalidRequest for missing or corrupt files and duplicate tensors.
        """
        self._locations: dict[str, _TensorLocation] = {}
        files: dict[str, Path] = {}
        for path in weight_files(folder):
            for name, location in _read_header(path, quantised=quantised).items():
                _register_once(files, name, path)
                self._locations[name] = location

    def __contains__(self, name: str) -> bool:
        return name in self._locations and self._locations[name].dtype.is_floating_point

    @property
    def shapes(self) -> Mapping[str, tuple[int, ...]]:
        return {name: location.shape for name, location in self._locations.items()}

    def tensor(self, name: str) -> Tensor:
        """Map a tensor lazily and copy-on-write, so that writing to it leaves the file unchanged."""
        location = self._locations[name]
        if not location.numel:
            return torch.empty(location.shape, dtype=location.dtype)
        begin = location.start % mmap.ALLOCATIONGRANULARITY
        length = begin + location.numel * location.dtype.itemsize
        with location.path.open("rb") as file:
            memory = mmap.mmap(file.fileno(), length, access=mmap.ACCESS_COPY, offset=location.start - begin)
        flat = torch.frombuffer(memory, dtype=location.dtype, count=location.numel, offset=begin)
        return flat.view(location.shape)  # keeps the mapping alive


def _read_header(path: Path, *, quantised: bool) -> dict[str, _TensorLocation]:
    try:
        with safe_open(path, framework="pt"):  # validates offsets and shapes against the file size
            pass
    except (SafetensorError, OSError, ValueError) as error:
        raise InvalidRequest("model", expected="intact safetensors files", got=str(path), hint=str(error)) from error
    with path.open("rb") as file:
        length = int.from_bytes(file.read(_LENGTH_BYTES), "little")
        entries: dict[str, Any] = json.loads(file.read(length))
    locations = {}
    for name, entry in entries.items():
        if name == "__metadata__":
            continue
        dtype = _FLOATS.get(entry["dtype"]) or _OTHERS.get(entry["dtype"])
        if dtype is None or (not quantised and not dtype.is_floating_point and name.endswith(".weight")):
            hint = "use the bfloat16 or float32 version; engine.weights can quantise it"
            raise Unsupported("model", got=f"quantised weights: {name} in {entry['dtype']}", hint=hint)
        locations[name] = _TensorLocation(
            path, _LENGTH_BYTES + length + entry["data_offsets"][0], tuple(entry["shape"]), dtype
        )
    return locations
