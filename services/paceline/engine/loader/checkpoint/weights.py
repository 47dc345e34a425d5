"""Memory-maps a model's tensors and checks them against its configuration.

Each tensor has its own mapping, which is released with its last reference.
"""

import json
import math
import mmap
import os
import re
import weakref
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from paceline.common.types.errors import Described, InvalidRequest, PacelineError, Unsupported, kind_of, reason_of
from paceline.engine.layers.block_formats import GGUF_FORMATS, BlockFormat
from paceline.engine.layers.matrix import StoredMatrix
from paceline.engine.loader.checkpoint.model_files import BLOCK_FORMATS, CONFIG, read_json, weight_files
from paceline.engine.loader.checkpoint.weight_links import has_links, read_links

_FLOATS = {"BF16": torch.bfloat16, "F16": torch.float16, "F32": torch.float32, "F64": torch.float64}
_OTHERS = {  # masks, position ids and similar buffers
    "I64": torch.int64, "I32": torch.int32, "I16": torch.int16, "I8": torch.int8, "U8": torch.uint8, "BOOL": torch.bool
}  # fmt: skip
_LENGTH_BYTES = 8
_LAYER = re.compile(r"(?:^|\.)(\d+)\.")  # the first number in a tensor's name
_MAX_NAMES_IN_ERROR = 3
MAX_MAPPED_EMBEDDING_BYTES = 96 << 20  # the steps of smaller models are too short for a system call per token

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
            raise InvalidRequest(path.name, expected="tensors by name", got=kind_of(data))
        for name in data:
            _register_once(locations, name, path)
        yield path, data


def _register_once(locations: dict[str, Path], name: str, path: Path) -> None:
    if name in locations:
        got = Described(f"{locations[name].name} and {path.name}")
        raise InvalidRequest("model", expected=f"{name} in one file", got=got)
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
            raise InvalidRequest(
                "model", expected=expected, got=Described(got + ", ".join(listed[:_MAX_NAMES_IN_ERROR]) + more)
            )


@contextmanager
def as_invalid_request(source: Path | str, field: str = "model") -> Iterator[None]:
    """Convert a library's exception about a model to a one-line InvalidRequest."""
    try:
        yield
    except PacelineError:
        raise
    except Exception as error:  # a corrupt file can raise anything
        raise InvalidRequest(field, problem=f"{source} cannot be loaded: {reason_of(error)}") from error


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
    got = Described(f"{len(sizes)} tensors with {sum(sizes)} elements")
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
    row_order: Tensor | None = None  # the stored row of each row, if they differ

    @property
    def num_bytes(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize

    def map(self) -> Tensor:
        """Map the tensor lazily and copy-on-write, so that writing to it leaves the file unchanged."""
        if self.row_order is not None:
            return self.map_rows(0, self.shape[0])
        count = math.prod(self.shape)
        if not count:
            return torch.empty(self.shape, dtype=self.dtype)
        begin = self.start % mmap.ALLOCATIONGRANULARITY
        with self.path.open("rb") as file:
            length = begin + count * self.dtype.itemsize
            memory = mmap.mmap(file.fileno(), length, access=mmap.ACCESS_COPY, offset=self.start - begin)
        return torch.frombuffer(memory, dtype=self.dtype, count=count, offset=begin).view(self.shape)

    def map_rows(self, start: int, stop: int) -> Tensor:
        if self.row_order is not None:
            rows = self.row_order[start:stop]
            return replace(self, row_order=None).map_rows(0, int(rows.max()) + 1).index_select(0, rows)
        width = self.shape[1]
        return replace(self, start=self.start + start * width * self.dtype.itemsize, shape=(stop - start, width)).map()


class _RowReader:
    """Reads single rows of a matrix. A mapping would bring in up to 2 MB around each, and soon hold all of them."""

    def __init__(self, location: _TensorLocation) -> None:
        self._location = location
        self._descriptor = os.open(location.path, os.O_RDONLY)  # the file may be deleted while it is served
        weakref.finalize(self, os.close, self._descriptor)

    def __call__(self, indices: Tensor) -> Tensor:
        location = self._location
        num_rows, width = location.shape
        row_bytes = width * location.dtype.itemsize
        data = bytearray()
        for index in indices.tolist():
            if not 0 <= index < num_rows:
                raise IndexError(f"row {index} of {num_rows}")
            data += os.pread(self._descriptor, row_bytes, location.start + index * row_bytes)
        if len(data) != len(indices) * row_bytes:
            raise OSError(f"{location.path} was truncated while in use")
        return torch.frombuffer(data, dtype=location.dtype).view(-1, width)


class Weights:
    """The tensors of a model folder, by name. ``in`` is true only for tensors with floating-point values."""

    def __init__(self, folder: Path, *, quantised: bool = False) -> None:
        """Read only the headers. ``quantised`` permits integer weights, which otherwise raise Unsupported.

        Raises InvalidRequest for missing or corrupt files and duplicate tensors.
        """
        self._locations = _linked_locations(folder) if has_links(folder) else _safetensors_locations(folder)
        self._block_formats = _read_block_formats(folder, self._locations)
        self.shapes: dict[str, tuple[int, ...]] = {name: location.shape for name, location in self._locations.items()}
        for name, block_format in self._block_formats.items():
            outputs, row_bytes = self.shapes[name]
            self.shapes[name] = outputs, row_bytes // block_format.gguf_block_bytes * block_format.block_size
        for name, location in self._locations.items():
            if not quantised and name.endswith(".weight") and name not in self:
                raise _quantised_weights(name, next(key for key, dtype in _OTHERS.items() if dtype == location.dtype))

    def __contains__(self, name: str) -> bool:
        return name in self._block_formats or (name in self.shapes and self._locations[name].dtype.is_floating_point)

    def tensor(self, name: str) -> Tensor:
        """Map a tensor. A block-quantised one is expanded to bfloat16."""
        return self.matrix(name, torch.bfloat16).dense() if name in self._block_formats else self._locations[name].map()

    def matrix(self, name: str, dtype: torch.dtype) -> StoredMatrix:
        return StoredMatrix(self.shapes[name], dtype, self._locations[name].map_rows, self._block_formats.get(name))

    def install(self, module: nn.Module, name: str, dtype: torch.dtype, *, lazy: bool) -> None:
        """Make a matrix the weight of a linear layer or embedding. If ``lazy``, it is never held in another form."""
        matrix = self.matrix(name, dtype)
        table = self._locations[name] if isinstance(module, nn.Embedding) else None
        if lazy and table and table.num_bytes > MAX_MAPPED_EMBEDDING_BYTES:
            reader = _RowReader(table)
            StoredMatrix(matrix.shape, dtype, matrix.read_rows, matrix.block_format, reader).install(module)
        elif not lazy or (table and table.dtype == dtype):
            module.weight = nn.Parameter(matrix.dense(), requires_grad=False)
        else:
            matrix.install(module)


def _safetensors_locations(folder: Path) -> dict[str, _TensorLocation]:
    locations: dict[str, _TensorLocation] = {}
    files: dict[str, Path] = {}
    for path in weight_files(folder):
        for name, location in _read_header(path).items():
            _register_once(files, name, path)
            locations[name] = location
    return locations


def _linked_locations(folder: Path) -> dict[str, _TensorLocation]:
    links, dtypes = read_links(folder), _FLOATS | _OTHERS
    orders = [torch.tensor(order, device="cpu") for order in links.row_orders]
    locations = {}
    for name, link in links.tensors.items():
        order = None if link.row_order is None else orders[link.row_order]
        locations[name] = _TensorLocation(links.path(link), link.start, tuple(link.shape), dtypes[link.dtype], order)
    return locations


def _read_block_formats(folder: Path, locations: Mapping[str, _TensorLocation]) -> dict[str, BlockFormat]:
    names = read_json(folder / CONFIG).get(BLOCK_FORMATS, {}) if (folder / CONFIG).is_file() else {}
    formats = {}
    for name, format_name in names.items() if isinstance(names, dict) else [(BLOCK_FORMATS, names)]:
        found, location = GGUF_FORMATS.get(str(format_name)), locations.get(name)
        is_bytes = location is not None and location.dtype == torch.uint8 and len(location.shape) == 2
        if found is None or location is None or not is_bytes or location.shape[1] % found.gguf_block_bytes:
            problem = f"the tensor {name} in {folder} does not consist of whole {format_name} blocks"
            raise InvalidRequest("model", problem=problem)
        formats[name] = found
    return formats


def _quantised_weights(name: str, dtype: str) -> Unsupported:
    hint = "use a GGUF file, or the bfloat16 version with engine.weights; on a GPU use --engine vllm"
    problem = f"the native engine cannot read this checkpoint's quantised weights ({name} in {dtype})"
    return Unsupported("model", problem=problem, hint=hint)


def _read_header(path: Path) -> dict[str, _TensorLocation]:
    try:
        with safe_open(path, framework="pt"):  # validates offsets and shapes against the file size
            pass
    except (SafetensorError, OSError, ValueError) as error:
        problem = f"{path} is not an intact safetensors file: {reason_of(error)}"
        raise InvalidRequest("model", problem=problem, hint="download it again") from error
    with path.open("rb") as file:
        length = int.from_bytes(file.read(_LENGTH_BYTES), "little")
        entries: dict[str, Any] = json.loads(file.read(length))
    locations = {}
    for name, entry in entries.items():
        if name == "__metadata__":
            continue
        dtype = _FLOATS.get(entry["dtype"]) or _OTHERS.get(entry["dtype"])
        if dtype is None:
            raise _quantised_weights(name, entry["dtype"])
        locations[name] = _TensorLocation(
            path, _LENGTH_BYTES + length + entry["data_offsets"][0], tuple(entry["shape"]), dtype
        )
    return locations
