"""Converts a quantised GGUF model to a safetensors folder that keeps the file's blocks, a few tensors at a time.

Tensors get transformers' names and row order, and experts are stored one by one. A matrix in one of
``block_formats.FORMATS`` is copied byte for byte; one in another quantised format is expanded to bfloat16.
Unquantised models that transformers cannot read from GGUF are converted here too.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import gguf
import numpy as np
import torch
from safetensors.torch import save_file
from torch import Tensor

from paceline.engine.layers.block_formats import FORMATS
from paceline.engine.layers.experts import split_experts
from paceline.engine.loader import gguf as reading
from paceline.engine.loader.gguf_header import Header, TensorEntry
from paceline.engine.loader.model_files import BLOCK_FORMATS, CONFIG, INDEX, NUM_PARAMETERS, read_json
from paceline.engine.loader.weights import empty_model, require_exact_weights

_SHARD_BYTES = 128 << 20
_EXPERT = re.compile(r"model\.layers\.(\d+)\.mlp\.experts\.(\d+)\.(gate|up|down)_proj\.weight")
_ROTATED = {"attn_q.weight": "num_attention_heads", "attn_k.weight": "num_key_value_heads"}


def convert_blocks(header: Header, target: Path, *, expand: bool) -> bool:
    """Write the weights and configuration, or return False if that is left to ``read_gguf``.

    With ``expand``, nothing stays quantised.
    """
    config, architecture = reading.read_config(header), header.metadata["general.architecture"]
    quantised = not expand and any(tensor.type_name in FORMATS for tensor in header.tensors.values())
    keep_blocks = quantised or (reading.has_experts(config) and not expand)
    if architecture in reading.LLAMA_VARIANTS:
        architecture = "llama"
    elif architecture == "gpt2" or not keep_blocks:  # GPT-2's matrices are transposed
        return False
    model = empty_model(config, header.tensor_sizes)
    split_experts(model)
    shapes = {name: tuple(parameter.shape) for name, parameter in model.named_parameters()}
    sources = _locate(shapes, header.tensors, architecture, config.num_hidden_layers)
    formats = {name: tensor.type_name for name, (tensor, _) in sources.items() if quantised and _has_kernel(tensor)}
    converted = (_convert(*source, architecture, config, as_blocks=name in formats) for name, source in sources.items())
    target.mkdir()
    _write_shards(target, zip(sources, converted, strict=True))
    model.config.architectures = [type(model).__name__]
    model.config.save_pretrained(target)
    extra: dict[str, Any] = {"dtype": str(reading.expanded_dtype(header)).removeprefix("torch.")}
    if keep_blocks:
        extra = {BLOCK_FORMATS: formats, NUM_PARAMETERS: sum(parameter.numel() for parameter in model.parameters())}
    (target / CONFIG).write_text(json.dumps(read_json(target / CONFIG) | extra, indent=2))
    return True


def _locate(
    shapes: Mapping[str, tuple[int, ...]], tensors: Mapping[str, TensorEntry], architecture: str, layers: int
) -> dict[str, tuple[TensorEntry, int | None]]:
    """Find each of a model's tensors in the file, with its index if it is one of stacked experts."""
    names = reading.gguf_names(shapes, architecture, layers)
    experts = {name: match for name in shapes if (match := _EXPERT.fullmatch(name))}
    names |= {name: f"blk.{match[1]}.ffn_{match[3]}_exps.weight" for name, match in experts.items()}
    stacked = (1 + max((int(match[2]) for match in experts.values()), default=0),)
    found = {name: tensors[names[name]].shape for name in shapes if names.get(name) in tensors}
    expected = {name: stacked + shape if name in experts else shape for name, shape in shapes.items()}
    require_exact_weights(
        missing=shapes.keys() - found.keys(),
        mismatched=[(name, shape, expected[name]) for name, shape in found.items() if shape != expected[name]],
        unexpected=tensors.keys() - {reading.ROPE_FACTORS, *names.values()},
    )
    return {name: (tensors[names[name]], int(experts[name][2]) if name in experts else None) for name in shapes}


def _has_kernel(tensor: TensorEntry) -> bool:
    return tensor.type_name in FORMATS and len(tensor.shape) > 1 and "ffn_gate_inp" not in tensor.name


def _convert(tensor: TensorEntry, expert: int | None, architecture: str, config: Any, *, as_blocks: bool) -> Tensor:
    data = reading.map_tensor(tensor) if expert is None else reading.map_tensor(tensor)[expert]
    kind = gguf.GGMLQuantizationType[tensor.type_name]
    if as_blocks or kind.name in {"F32", "F16"}:
        values = torch.from_numpy(np.array(data))
    else:
        values = torch.from_numpy(gguf.dequantize(data, kind)).to(torch.bfloat16)
    heads = _ROTATED.get(tensor.name.split(".", 2)[-1])
    if architecture == "llama" and heads:  # llama.cpp rotates adjacent pairs, transformers the two halves of a head
        values = values.view(getattr(config, heads), -1, 2, values.shape[1]).transpose(1, 2).reshape(values.shape)
    if architecture.startswith("gemma") and tensor.name.endswith("norm.weight"):
        values = values.float() - 1  # GGUF includes the 1 that Gemma adds
    return values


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
