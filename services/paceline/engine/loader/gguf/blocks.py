"""Makes a model folder from a GGUF file, with links to the file's tensors or with a copy of them.

Tensors get transformers' names and row order, and experts are listed one by one. A matrix in one of ``GGUF_FORMATS``
keeps its bytes; one in another quantised format is expanded to bfloat16. Links and copy have the same fingerprint.
"""

import json
import math
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path
from typing import Any, BinaryIO

import gguf
import numpy as np
import torch
from huggingface_hub import split_state_dict_into_shards_factory
from safetensors.torch import save_file
from torch import Tensor

from paceline.engine.layers.block_formats import GGUF_FORMATS
from paceline.engine.layers.experts import split_experts
from paceline.engine.loader.checkpoint.model_files import (
    BLOCK_FORMATS,
    CONFIG,
    GROWTH_BYTES,
    INDEX,
    MIXED_ARCHITECTURES,
    NUM_PARAMETERS,
    TILED_INPUTS,
    read_json,
)
from paceline.engine.loader.checkpoint.weight_links import OWN_TENSORS, Link, Source, WeightLinks
from paceline.engine.loader.checkpoint.weights import empty_model
from paceline.engine.loader.gguf import reader as reading
from paceline.engine.loader.gguf.header import Header, TensorEntry
from paceline.engine.loader.gguf.tensors import GgufTensors, head_shapes

# Fingerprints depend on these three.
_SHARD_NAME = "model-{:05}.safetensors"
_SHARD_BYTES = 128 << 20
_TRANSFORMERS_SHARD_SIZE = "50GB"
_DTYPE_NAMES = {dtype: name for name, dtype in reading.FLOATS.items()}
_ALIGNMENT = 64


class GgufModel:
    """The model in a GGUF file other than GPT-2's. Only tensors of the ``kept_types`` stay quantised."""

    def __init__(self, header: Header, kept_types: Collection[str]) -> None:
        self._header = header
        self._kept_types = kept_types
        config = reading.read_config(header)
        quantised = any(tensor.type_name in kept_types for tensor in header.tensors.values())
        self._keeps_blocks = quantised or (reading.has_experts(config) and bool(kept_types))
        is_unknown = header.metadata["general.architecture"] in reading.LLAMA_VARIANTS | MIXED_ARCHITECTURES
        is_unknown |= header.is_translated
        # Then a copy is transformers' own, with one dtype for all tensors.
        self.is_read_by_transformers = not self._keeps_blocks and (not is_unknown or reading.has_experts(config))
        self._dtype = reading.expanded_dtype(header)
        model = empty_model(config, header.tensor_sizes)
        split_experts(model)
        self._config = model.config
        self._config.architectures = [type(model).__name__]
        shapes = {name: tuple(parameter.shape) for name, parameter in model.named_parameters()}
        shapes |= {name: tuple(buffer.shape) for name, buffer in model.named_buffers() if name.endswith("layer_scalar")}
        self._shapes = shapes | head_shapes(header, config, shapes)
        self._tensors = GgufTensors(header, config, self._shapes)

    def write_links(self, folder: Path) -> None:
        self._write_config(folder)
        paths = list(dict.fromkeys(tensor.path for tensor in self._header.tensors.values()))
        sources = [Source.of(path) for path in paths]
        row_orders: list[list[int]] = []
        with (folder / OWN_TENSORS).open("wb") as own:
            links = {
                name: self._link(name, paths, row_orders) or _append(own, self._read(name)) for name in self._shapes
            }
        if self.is_read_by_transformers:
            shards, metadata = _transformers_shards(links), {"format": "pt"}
        else:
            shards, metadata = dict(_shards(links.items(), lambda link: link.num_bytes)), {}
        WeightLinks(folder, sources, shards, row_orders, metadata).write()

    def write_copy(self, folder: Path) -> None:
        """Write safetensors files, a few tensors at a time."""
        self._write_config(folder)
        weight_map: dict[str, str] = {}
        converted = ((name, self._read(name)) for name in self._shapes)
        for file, tensors in _shards(converted, lambda tensor: tensor.nbytes):
            save_file(tensors, folder / file)
            weight_map |= dict.fromkeys(tensors, file)
        (folder / INDEX).write_text(json.dumps({"metadata": {}, "weight_map": weight_map}))

    def _write_config(self, folder: Path) -> None:
        folder.mkdir()
        self._config.save_pretrained(folder)
        kept = {name: self._tensors.entry(name) for name in self._shapes if self._stays_quantised(name)}
        extra: dict[str, Any] = {"dtype": str(self._dtype).removeprefix("torch.")}
        if self._keeps_blocks:
            formats = {name: entry.type_name for name, entry in kept.items()}
            extra = {BLOCK_FORMATS: formats, NUM_PARAMETERS: sum(map(math.prod, self._shapes.values()))}
        if growth := sum(map(_growth_bytes, kept.values())):
            extra[GROWTH_BYTES] = growth
        if tiled := list(filter(self._tensors.has_tiled_inputs, kept)):
            extra[TILED_INPUTS] = tiled
        (folder / CONFIG).write_text(json.dumps(read_json(folder / CONFIG) | extra, indent=2))

    def _stays_quantised(self, name: str) -> bool:
        entry = self._tensors.entry(name)
        return entry.type_name in self._kept_types and len(entry.shape) > 1 and "ffn_gate_inp" not in entry.name

    def _keeps_its_floats(self, name: str) -> bool:
        entry = self._tensors.entry(name)
        dtype = reading.FLOATS.get(entry.type_name)
        if dtype is None or (self.is_read_by_transformers and dtype != self._dtype):
            return False
        return len(entry.shape) == 2 and entry.shape == self._shapes[name] and not self._tensors.has_tiled_inputs(name)

    def _link(self, name: str, paths: list[Path], row_orders: list[list[int]]) -> Link | None:
        """Return None if more than the order of the rows must change. A new order is added to ``row_orders``."""
        as_blocks = self._stays_quantised(name)
        if not as_blocks and not self._keeps_its_floats(name):
            return None
        entry = self._tensors.entry(name)
        row_bytes = entry.num_bytes // entry.shape[0]
        stored_order = torch.arange(entry.shape[0])[:, None]
        order = self._tensors.restore(name, stored_order, as_blocks=True)
        dtype, shape = ("U8", (len(order), row_bytes)) if as_blocks else (entry.type_name, entry.shape)
        link = Link(dtype, shape, len(order) * row_bytes, paths.index(entry.path), entry.start)
        if torch.equal(order, stored_order):
            return link
        if (rows := order.flatten().tolist()) not in row_orders:
            row_orders.append(rows)
        return link._replace(row_order=row_orders.index(rows))

    def _read(self, name: str) -> Tensor:
        entry, as_blocks = self._tensors.entry(name), self._stays_quantised(name)
        data, kind = reading.map_tensor(entry), gguf.GGMLQuantizationType[entry.type_name]
        if as_blocks or kind.name in {"F32", "F16"}:
            stored = torch.from_numpy(np.array(data))
        else:
            stored = torch.from_numpy(gguf.dequantize(data, kind)).to(torch.bfloat16)
        restored = self._tensors.restore(name, stored, as_blocks=as_blocks)
        return restored.to(self._dtype) if self.is_read_by_transformers else restored


def _growth_bytes(tensor: TensorEntry) -> int:
    """Types of 4 bits and more gain a few per cent at most, which ``footprint`` allows for."""
    block_format = GGUF_FORMATS[tensor.type_name]
    if not block_format.is_recoded and block_format.bits >= 4:
        return 0
    return tensor.num_bytes // block_format.gguf_block_bytes * block_format.packed_block_bytes - tensor.num_bytes


def _append(file: BinaryIO, tensor: Tensor) -> Link:
    link = Link(_DTYPE_NAMES[tensor.dtype], tuple(tensor.shape), tensor.nbytes, None, file.tell())
    file.write(tensor.flatten().view(torch.uint8).numpy().data)
    file.write(bytes(-tensor.nbytes % _ALIGNMENT))
    return link


def _shards[T](tensors: Iterable[tuple[str, T]], size_of: Callable[[T], int]) -> Iterator[tuple[str, dict[str, T]]]:
    """Group named tensors, or their links, into named files."""
    shard: dict[str, T] = {}
    num_earlier = num_bytes = 0
    for name, tensor in tensors:
        if num_bytes >= _SHARD_BYTES:
            yield _SHARD_NAME.format(num_earlier), shard
            num_earlier += len(shard)
            shard, num_bytes = {}, 0
        shard[name] = tensor
        num_bytes += size_of(tensor)
    yield _SHARD_NAME.format(num_earlier), shard


def _transformers_shards(links: dict[str, Link]) -> dict[str, dict[str, Link]]:
    split = split_state_dict_into_shards_factory(
        links,
        get_storage_size=lambda link: link.num_bytes,
        filename_pattern="model{suffix}.safetensors",
        max_shard_size=_TRANSFORMERS_SHARD_SIZE,
    )
    return {file: {name: links[name] for name in names} for file, names in split.filename_to_tensors.items()}
