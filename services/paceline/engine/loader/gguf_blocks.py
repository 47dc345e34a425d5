"""Converts a quantised GGUF model to a safetensors folder that keeps the file's blocks, a few tensors at a time.

Tensors get transformers' names and row order, and experts are stored one by one. A matrix in one of
``GGUF_FORMATS`` is copied byte for byte; one in another quantised format is expanded to bfloat16.
Unquantised models that transformers cannot read from GGUF are converted here too.
"""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

import gguf
import numpy as np
import torch
from safetensors.torch import save_file
from torch import Tensor

from paceline.engine.layers.block_formats import GGUF_FORMATS
from paceline.engine.layers.experts import split_experts
from paceline.engine.loader import gguf as reading
from paceline.engine.loader.gguf_header import Header, TensorEntry
from paceline.engine.loader.gguf_tensors import GgufTensors, head_shapes
from paceline.engine.loader.model_files import (
    BLOCK_FORMATS,
    CONFIG,
    GROWTH_BYTES,
    INDEX,
    MIXED_ARCHITECTURES,
    NUM_PARAMETERS,
    TILED_INPUTS,
    read_json,
)
from paceline.engine.loader.weights import empty_model

_SHARD_BYTES = 128 << 20


def convert_blocks(header: Header, target: Path, kept_types: Collection[str]) -> bool:
    """Write the weights and configuration, or return False if that is left to ``read_gguf``.

    Only tensors of the ``kept_types`` stay quantised.
    """
    config, architecture = reading.read_config(header), header.metadata["general.architecture"]
    quantised = any(tensor.type_name in kept_types for tensor in header.tensors.values())
    keep_blocks = quantised or (reading.has_experts(config) and bool(kept_types))
    is_unknown_to_transformers = architecture in reading.LLAMA_VARIANTS | MIXED_ARCHITECTURES
    is_only_read_here = is_unknown_to_transformers and not reading.has_experts(config)
    if architecture == "gpt2" or not (keep_blocks or is_only_read_here):  # GPT-2's matrices are transposed
        return False
    model = empty_model(config, header.tensor_sizes)
    split_experts(model)
    shapes = {name: tuple(parameter.shape) for name, parameter in model.named_parameters()}
    shapes |= {name: tuple(buffer.shape) for name, buffer in model.named_buffers() if name.endswith("layer_scalar")}
    shapes |= head_shapes(header, config, shapes)
    tensors = GgufTensors(header, config, shapes)
    kept = {name: entry for name in shapes if _stays_quantised(entry := tensors.entry(name), kept_types)}
    formats = {name: entry.type_name for name, entry in kept.items()}
    target.mkdir()
    _write_shards(target, ((name, _convert(tensors, name, as_blocks=name in formats)) for name in shapes))
    model.config.architectures = [type(model).__name__]
    model.config.save_pretrained(target)
    extra: dict[str, Any] = {"dtype": str(reading.expanded_dtype(header)).removeprefix("torch.")}
    if keep_blocks:
        extra = {BLOCK_FORMATS: formats, NUM_PARAMETERS: sum(map(math.prod, shapes.values()))}
    if growth := sum(map(_growth_bytes, kept.values())):
        extra[GROWTH_BYTES] = growth
    if tiled := list(filter(tensors.has_tiled_inputs, formats)):
        extra[TILED_INPUTS] = tiled
    (target / CONFIG).write_text(json.dumps(read_json(target / CONFIG) | extra, indent=2))
    return True


def _stays_quantised(tensor: TensorEntry, kept_types: Collection[str]) -> bool:
    return tensor.type_name in kept_types and len(tensor.shape) > 1 and "ffn_gate_inp" not in tensor.name


def _growth_bytes(tensor: TensorEntry) -> int:
    """Types of 4 bits and more gain a few per cent at most, which ``footprint`` allows for."""
    block_format = GGUF_FORMATS[tensor.type_name]
    if not block_format.is_recoded and block_format.bits >= 4:
        return 0
    return tensor.num_bytes // block_format.gguf_block_bytes * block_format.packed_block_bytes - tensor.num_bytes


def _convert(tensors: GgufTensors, name: str, *, as_blocks: bool) -> Tensor:
    entry = tensors.entry(name)
    data, kind = reading.map_tensor(entry), gguf.GGMLQuantizationType[entry.type_name]
    if as_blocks or kind.name in {"F32", "F16"}:
        stored = torch.from_numpy(np.array(data))
    else:
        stored = torch.from_numpy(gguf.dequantize(data, kind)).to(torch.bfloat16)
    return tensors.restore(name, stored, as_blocks=as_blocks)


def _write_shards(folder: Path, tensors: Iterator[tuple[str, Tensor]]) -> None:
    weight_map: dict[str, str] = {}
    pending: dict[str, Tensor] = {}

    def flush() -> None:
        file = f"model-{len(weight_map):05}.safetensors"
        save_file(pending, folder / file)
        weight_map.update(dict.fromkeys(pending, file))
        pending.clear()

    for name, tensor in tensors:
        if sum(other.nbytes for other in pending.values()) >= _SHARD_BYTES:
            flush()
        pending[name] = tensor
    flush()
    (folder / INDEX).write_text(json.dumps({"metadata": {}, "weight_map": weight_map}))
