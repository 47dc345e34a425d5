"""Finds a model's tensors in a GGUF file, and undoes what llama.cpp's converter did to them."""

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from paceline.engine.loader.checkpoint.weights import is_dropped_layer, require_exact_weights
from paceline.engine.loader.gguf import reader as reading
from paceline.engine.loader.gguf.header import Header, TensorEntry

_LAYER = re.compile(r"model\.layers\.(\d+)\.(.+)")
_EXPERT = re.compile(r"(?:mlp\.)?experts\.(\d+)\.(gate|up|down)_proj\.(weight|bias)")
_ROTATED = {"attn_q.weight": "num_attention_heads", "attn_k.weight": "num_key_value_heads"}
_TILED_ARCHITECTURES = ("qwen35", "qwen35moe")
_WITH_UNIT_OFFSET = ("gemma2", "gemma3", "qwen3next", *_TILED_ARCHITECTURES)
# The names that the gguf package lacks, or gives to several tensors.
_QWEN_NAMES = {
    "post_attention_layernorm.weight": "post_attention_norm.weight",
    "linear_attn.in_proj_qkv.weight": "attn_qkv.weight",
    "linear_attn.in_proj_z.weight": "attn_gate.weight",
    "linear_attn.in_proj_b.weight": "ssm_beta.weight",
    "linear_attn.in_proj_a.weight": "ssm_alpha.weight",
    "linear_attn.conv1d.weight": "ssm_conv1d.weight",
    "linear_attn.dt_bias": "ssm_dt.bias",
    "linear_attn.A_log": "ssm_a",
    "linear_attn.norm.weight": "ssm_norm.weight",
    "linear_attn.out_proj.weight": "ssm_out.weight",
}
_GPT_OSS_NAMES = {
    "post_attention_layernorm.weight": "post_attention_norm.weight",
    "self_attn.sinks": "attn_sinks.weight",
}
_GEMMA4_NAMES = {
    "layer_scalar": "layer_output_scale.weight",
    "router.proj.weight": "ffn_gate_inp.weight",
    "router.scale": "ffn_gate_inp.scale",
    "router.per_expert_scale": "ffn_down_exps.scale",
}
_OWN_NAMES = {
    **dict.fromkeys(("qwen3next", *_TILED_ARCHITECTURES), _QWEN_NAMES),
    "gpt-oss": _GPT_OSS_NAMES,
    "gemma4": _GEMMA4_NAMES,
}
_KV_KINDS = ("attn_k.weight", "attn_v.weight", "attn_k_norm.weight")  # stored even for layers that use earlier ones
_HEAD_LAYER = "mtp.layers.0."
_HEAD_PROJECTION = "mtp.fc.weight"
_HEAD_NAMES = {
    _HEAD_PROJECTION: "nextn.eh_proj.weight",
    "mtp.pre_fc_norm_embedding.weight": "nextn.enorm.weight",
    "mtp.pre_fc_norm_hidden.weight": "nextn.hnorm.weight",
    "mtp.norm.weight": "nextn.shared_head_norm.weight",
}
_HEAD_COPIES = ("nextn.embed_tokens.weight", "nextn.shared_head_head.weight")  # of the target's own
# Matrices that the converter may have concatenated, and their parts.
_MERGED = {
    "attn_qkv_gate": ("attn_qkv", "attn_gate"),
    "attn_qkv": ("attn_q", "attn_k", "attn_v"),
    "ssm_beta_alpha": ("ssm_beta", "ssm_alpha"),
    "ffn_gate_up_exps": ("ffn_gate_exps", "ffn_up_exps"),
}
_GATES = ("ssm_beta.weight", "ssm_alpha.weight")
# Qwen3-Next's matrices that have the rows of each key head together, and their parts. Only early files have ssm_in.
_INTERLEAVED = {"ssm_ba.weight": _GATES, "ssm_in.weight": ("attn_qkv.weight", "attn_gate.weight")}


class GgufTensors:
    """The tensors of one file, by the names of a model whose experts are split.

    Raises InvalidRequest unless the file has exactly these, besides any layers of a prediction head that they lack.
    """

    def __init__(self, header: Header, config: Any, shapes: Mapping[str, tuple[int, ...]]) -> None:
        architecture = header.metadata["general.architecture"]
        self._config = config
        self._shapes = shapes
        self._architecture = "llama" if architecture in reading.LLAMA_VARIANTS else architecture
        self._names = self._gguf_names()
        wanted = {stored: shapes[name] for name, stored in self._names.items()}
        layers = config.num_hidden_layers + (_HEAD_PROJECTION in shapes), header.metadata[f"{architecture}.block_count"]
        stored = [
            tensor
            for name, tensor in header.tensors.items()
            if not is_dropped_layer(name, *layers) and _kind(tensor) not in _HEAD_COPIES
        ]
        matrices = [expert for tensor in stored for expert in _unstack(tensor)]
        self._entries = {part.name: part for matrix in matrices for part in _unmerge(matrix, wanted)}
        self._interleaved_parts = {part: _parts(matrix) for matrix in matrices for part in _parts(matrix)}
        found = {name: self._stored_shape(name, wanted) for name in shapes if self._names.get(name) in self._entries}
        require_exact_weights(
            missing=shapes.keys() - found.keys(),
            mismatched=[
                (name, shape, shapes[name])
                for name, shape in found.items()
                if _squeeze(shape) != _squeeze(shapes[name])
            ],
            unexpected=self._entries.keys() - {reading.ROPE_FACTORS, *wanted, *self._unused_names()},
        )

    def _unused_names(self) -> list[str]:
        layers, shared = self._config.num_hidden_layers, getattr(self._config, "num_kv_shared_layers", 0)
        return [f"blk.{layer}.{kind}" for layer in range(layers - shared, layers) for kind in _KV_KINDS]

    def entry(self, name: str) -> TensorEntry:
        return self._entries[self._names[name]]

    def has_tiled_inputs(self, name: str) -> bool:
        """Whether a matrix has its columns in llama.cpp's order, which ``restore`` cannot change within blocks."""
        return self._has_tiled_heads and _kind(self.entry(name)) == "ssm_out.weight"

    def restore(self, name: str, stored: Tensor, *, as_blocks: bool) -> Tensor:
        """Return a tensor as transformers has it, given its stored values or the bytes of its rows."""
        kind, config = _kind(self.entry(name)), self._config
        values = stored if as_blocks else self._restore_values(name, kind, stored)
        if self._architecture == "llama" and kind in _ROTATED:  # llama.cpp rotates adjacent pairs, transformers halves
            return _swap_axes(values, getattr(config, _ROTATED[kind]), -1, 2)
        if self._is_interleaved(name):
            return self._own_rows(kind, values)
        return self._group_heads(kind, values) if self._has_tiled_heads else values

    @property
    def _has_tiled_heads(self) -> bool:
        config = self._config
        return (
            self._architecture in _TILED_ARCHITECTURES and config.linear_num_value_heads > config.linear_num_key_heads
        )

    def _restore_values(self, name: str, kind: str, values: Tensor) -> Tensor:
        if not self._is_interleaved(name):
            values = values.view(self._shapes[name])  # the converter drops dimensions of one element
        if kind == "ssm_a":
            return (-values.float()).log()
        if self._architecture in _WITH_UNIT_OFFSET and kind.endswith("norm.weight") and kind != "ssm_norm.weight":
            # llama.cpp's converter includes the 1 that these norms add.
            return values.float() if self.entry(name).lacks_unit_offset else values.float() - 1
        return self._grouped(values.t()).t().contiguous() if self.has_tiled_inputs(name) else values

    def _group_heads(self, kind: str, values: Tensor) -> Tensor:
        if kind in ("attn_gate.weight", "ssm_a", "ssm_dt.bias", *_GATES):
            return self._grouped(values)
        if kind in ("attn_qkv.weight", "ssm_conv1d.weight"):
            first_value = 2 * self._config.linear_num_key_heads * self._config.linear_key_head_dim
            return torch.cat([values[:first_value], self._grouped(values[first_value:])])
        return values

    def _grouped(self, rows: Tensor) -> Tensor:
        """llama.cpp has the first value head of every key head, then the second, and so on."""
        key_heads = self._config.linear_num_key_heads
        return _swap_axes(rows, 1, self._config.linear_num_value_heads // key_heads, key_heads)

    def _is_interleaved(self, name: str) -> bool:
        return self._architecture == "qwen3next" and self._names[name] in self._interleaved_parts

    def _own_rows(self, kind: str, interleaved: Tensor) -> Tensor:
        config = self._config
        by_head = interleaved.view(config.linear_num_key_heads, -1, interleaved.shape[1])
        if kind in _GATES:
            parts = [by_head.chunk(len(_GATES), 1)[_GATES.index(kind)]]
        else:
            key_rows = config.linear_key_head_dim
            value_rows = config.linear_value_head_dim * config.linear_num_value_heads // config.linear_num_key_heads
            query, key, value, gate = torch.split(by_head, [key_rows, key_rows, value_rows, value_rows], 1)
            parts = [gate] if kind == "attn_gate.weight" else [query, key, value]
        return torch.cat([part.flatten(0, 1) for part in parts])

    def _stored_shape(self, name: str, wanted: Mapping[str, tuple[int, ...]]) -> tuple[int, ...]:
        entry = self.entry(name)
        if not self._is_interleaved(name):
            return entry.shape
        other_rows = sum(wanted[part][0] for part in self._interleaved_parts[entry.name] if part != entry.name)
        return (entry.shape[0] - other_rows, *entry.shape[1:])

    def _gguf_names(self) -> dict[str, str]:
        head_layer = self._config.num_hidden_layers  # llama.cpp stores the head as one more layer
        as_layers = {name: name.replace(_HEAD_LAYER, f"model.layers.{head_layer}.") for name in self._shapes}
        found = self._decoder_names(as_layers.values())
        names = {name: found[alias] for name, alias in as_layers.items() if alias in found}
        return names | {name: f"blk.{head_layer}.{kind}" for name, kind in _HEAD_NAMES.items() if name in self._shapes}

    def _decoder_names(self, wanted: Collection[str]) -> dict[str, str]:
        names = reading.gguf_names(wanted, self._architecture, self._config.num_hidden_layers + 1)
        own_names = _OWN_NAMES.get(self._architecture, {})
        for name in wanted:
            if (layer := _LAYER.fullmatch(name)) is None:
                continue
            if expert := _EXPERT.fullmatch(layer[2]):
                names[name] = f"blk.{layer[1]}.ffn_{expert[2]}_exps.{expert[3]}[{expert[1]}]"
            elif layer[2] in own_names:
                names[name] = f"blk.{layer[1]}.{own_names[layer[2]]}"
        return names


def head_shapes(header: Header, config: Any, shapes: Mapping[str, tuple[int, ...]]) -> dict[str, tuple[int, ...]]:
    """Return the tensors of the file's MTP head, if it has one, given those of its model."""
    if not all(f"blk.{config.num_hidden_layers}.{kind}" in header.tensors for kind in _HEAD_NAMES.values()):
        return {}
    width, alike = config.hidden_size, f"model.layers.{config.layer_types.index('full_attention')}."
    layer = {name.replace(alike, _HEAD_LAYER): shape for name, shape in shapes.items() if name.startswith(alike)}
    return {**layer, **dict.fromkeys(_HEAD_NAMES, (width,)), _HEAD_PROJECTION: (width, 2 * width)}


def _kind(tensor: TensorEntry) -> str:
    """Return a tensor's name without its layer."""
    return tensor.name.split(".", 2)[-1] if tensor.name.startswith("blk.") else tensor.name


def _squeeze(shape: tuple[int, ...]) -> tuple[int, ...]:
    return tuple(size for size in shape if size != 1)


def _swap_axes(rows: Tensor, outer: int, first: int, second: int) -> Tensor:
    """Reorder rows that are [outer, first, second, ...] to [outer, second, first, ...]."""
    first = len(rows) // (outer * second) if first < 0 else first
    return rows.reshape(outer, first, second, -1).transpose(1, 2).reshape(rows.shape)


def _unstack(tensor: TensorEntry) -> Iterator[TensorEntry]:
    """Yield the matrix or bias of each expert, or any other tensor as it is."""
    if (_kind(tensor).rpartition("_")[2], len(tensor.shape)) not in (("exps.weight", 3), ("exps.bias", 2)):
        yield tensor
        return
    size = tensor.num_bytes // tensor.shape[0]
    for index in range(tensor.shape[0]):
        name = f"{tensor.name}[{index}]"
        yield replace(tensor, name=name, shape=tensor.shape[1:], start=tensor.start + index * size, num_bytes=size)


def _parts(tensor: TensorEntry) -> list[str]:
    """Return the names of the matrices that a tensor interleaves, if any."""
    return [tensor.name.replace(_kind(tensor), part) for part in _INTERLEAVED.get(_kind(tensor), ())]


def _unmerge(tensor: TensorEntry, wanted: Mapping[str, tuple[int, ...]]) -> list[TensorEntry]:
    """Return the parts of a matrix that the model has separately, or else the tensor itself."""
    stem = _kind(tensor).partition(".")[0]
    if interleaved := _parts(tensor):  # ``restore`` selects their rows
        return [replace(tensor, name=name) for name in interleaved]
    names = [tensor.name.replace(stem, part) for part in _MERGED.get(stem, ())]
    if not names or not all(name in wanted for name in names) or sum(wanted[n][0] for n in names) != tensor.shape[0]:
        return [tensor]
    parts, start, row_bytes = [], tensor.start, tensor.num_bytes // tensor.shape[0]
    for name in names:
        rows = wanted[name][0]
        parts.append(
            replace(tensor, name=name, shape=(rows, *tensor.shape[1:]), start=start, num_bytes=rows * row_bytes)
        )
        start += rows * row_bytes
    return parts
