"""Llama and SmolLM3 without transformers, whose import takes 170 MB and longer than the rest of loading a model.

The modules have transformers' names and match its models bitwise, but implement only what the engine calls.
Configurations with any unknown setting are left to transformers.
"""

import math
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor, nn

from paceline.common.types.errors import Described, InvalidRequest
from paceline.engine.layers.attention import attention_function
from paceline.engine.loader.checkpoint.hugging_face import check_truncation
from paceline.engine.loader.checkpoint.model_files import CONFIG, read_eos_token_ids, read_json
from paceline.engine.loader.checkpoint.weights import (
    Weights,
    as_invalid_request,
    is_dropped_layer,
    require_exact_weights,
)

_SUPPORTED_VALUES = {  # the first value is the default
    "hidden_act": ("silu",),
    "attention_bias": (False,),
    "mlp_bias": (False,),
    "pretraining_tp": (None, 1),
    "rope_interleaved": (False,),
    "tie_word_embeddings": (False, True),
}
_KNOWN = {
    "architectures", "bos_token_id", "eos_token_id", "head_dim", "hidden_size", "intermediate_size",
    "max_position_embeddings", "model_type", "num_attention_heads", "num_hidden_layers", "num_key_value_heads",
    "rms_norm_eps", "rope_parameters", "rope_scaling", "rope_theta", "vocab_size",
    # These do not affect inference.
    "attention_dropout", "dtype", "initializer_range", "is_llama_config", "pad_token_id", "torch_dtype",
    "transformers.js_config", "transformers_version", "unk_token_id", "use_cache",
}  # fmt: skip
_SIZES = (
    "vocab_size", "hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads", "num_key_value_heads",
    "head_dim", "max_position_embeddings",
)  # fmt: skip
_ROPE_SETTINGS = {
    "default": {"rope_theta"},
    "llama3": {"rope_theta", "factor", "low_freq_factor", "high_freq_factor", "original_max_position_embeddings"},
}
_SMOLLM3_REQUIRED = ("num_key_value_heads", "tie_word_embeddings")  # their defaults are not Llama's, nor is theta's
_SMOLLM3_UNUSED = {"max_window_layers", "no_rope_layer_interval", "pretraining_tp"}
_DEFAULT_THETA = 10000.0
_EMBEDDING = "model.embed_tokens.weight"
_HEAD = "lm_head.weight"
_COMPUTED = "rotary_emb.inv_freq"  # old checkpoints store it


@dataclass(frozen=True, slots=True)
class LlamaConfig:
    vocab_size: int
    hidden_size: int
    intermediate_size: int
    num_hidden_layers: int
    num_attention_heads: int
    num_key_value_heads: int
    head_dim: int
    max_position_embeddings: int
    rms_norm_eps: float
    rope: dict[str, float]  # the settings of one type in _ROPE_SETTINGS
    tie_word_embeddings: bool
    layers_without_rope: frozenset[int] = frozenset()

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> Self | None:
        """Return None if a setting is unknown, missing or invalid."""
        family = data.get("model_type"), data.get("architectures")
        if family == ("smollm3", ["SmolLM3ForCausalLM"]):
            return cls._from_smollm3(data)
        return cls._from_llama(data) if family == ("llama", ["LlamaForCausalLM"]) else None

    @classmethod
    def _from_llama(cls, data: dict[str, Any]) -> Self | None:
        if any(data.get(key, allowed[0]) not in allowed for key, allowed in _SUPPORTED_VALUES.items()):
            return None
        rope = _rope_settings(data)
        keys = {key for key in data if not key.startswith("_")}  # skip transformers' metadata
        if keys - _SUPPORTED_VALUES.keys() - _KNOWN or rope is None:
            return None
        sizes: dict[str, Any] = {name: data.get(name) for name in _SIZES}
        heads, width = sizes["num_attention_heads"], sizes["hidden_size"]
        if not _positive(heads, width):
            return None
        sizes["num_key_value_heads"] = sizes["num_key_value_heads"] or heads
        sizes["head_dim"] = sizes["head_dim"] or width // heads
        eps: Any = data.get("rms_norm_eps")
        if not _positive(*sizes.values()) or not _positive(eps, *rope.values(), kinds=(int, float)):
            return None
        tied = data.get("tie_word_embeddings", False)
        return cls(**sizes, rms_norm_eps=eps, rope=rope, tie_word_embeddings=tied)

    @classmethod
    def _from_smollm3(cls, data: dict[str, Any]) -> Self | None:
        """Without a sliding window, SmolLM3 is a Llama in which some layers have no rotary embedding."""
        data = {key: value for key, value in data.items() if key not in _SMOLLM3_UNUSED}
        uses_rope = data.pop("no_rope_layers", None)  # despite the name, 1 marks a layer with it
        if not isinstance(uses_rope, list) or len(uses_rope) != data.get("num_hidden_layers"):
            return None
        if (
            data.pop("use_sliding_window", False)
            or data.pop("sliding_window", None) is not None
            or data.pop("layer_types", None) not in (None, ["full_attention"] * len(uses_rope))
            or any(flag not in (0, 1) for flag in uses_rope)
            or any(key not in data for key in _SMOLLM3_REQUIRED)
            or not (data.get("rope_parameters") or data.get("rope_theta"))
        ):
            return None
        config = cls._from_llama(data)
        without_rope = frozenset(layer for layer, flag in enumerate(uses_rope) if not flag)
        return None if config is None else replace(config, layers_without_rope=without_rope)

    def get_text_config(self) -> Self:
        return self


def _rope_settings(data: dict[str, Any]) -> dict[str, Any] | None:
    current, legacy = data.get("rope_parameters"), data.get("rope_scaling")
    if (current and legacy) or not isinstance(current or legacy or {}, dict):
        return None
    settings = dict(current or {"rope_theta": data.get("rope_theta", _DEFAULT_THETA), **(legacy or {})})
    expected = _ROPE_SETTINGS.get(str(settings.pop("rope_type", "default")))
    return settings if settings.keys() == expected else None


@dataclass(slots=True)
class _GenerationConfig:
    eos_token_id: list[int]


class _Output(NamedTuple):
    logits: Tensor


class RMSNorm(nn.Module):
    def __init__(self, width: int, eps: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(width))
        self.variance_epsilon = eps

    def forward(self, rows: Tensor) -> Tensor:
        return rms_norm(self, rows)


class Rotary(nn.Module):
    attention_scaling = 1.0

    def __init__(self, config: LlamaConfig) -> None:
        super().__init__()
        steps = torch.arange(0, config.head_dim, 2, dtype=torch.float, device="cpu") / config.head_dim
        frequencies = 1.0 / (config.rope["rope_theta"] ** steps)
        if "factor" in config.rope:
            frequencies = _llama3_frequencies(frequencies, config.rope)
        self.register_buffer("inv_freq", frequencies, persistent=False)
        self.inv_freq: Tensor

    def forward(self, like: Tensor, position_ids: Tensor) -> tuple[Tensor, Tensor]:
        """position_ids: int64 [1, N] → cos, sin [1, N, head_dim] in the dtype of ``like``."""
        angles = position_ids[..., None].float() * self.inv_freq
        both = torch.cat((angles, angles), dim=-1)
        return both.cos().to(like.dtype), both.sin().to(like.dtype)


def _llama3_frequencies(frequencies: Tensor, rope: dict[str, float]) -> Tensor:
    """Slow down the rotations that complete few turns within the original context, and blend those in between."""
    low, high, context = (
        rope[key] for key in ("low_freq_factor", "high_freq_factor", "original_max_position_embeddings")
    )
    turns = context / (2 * math.pi / frequencies)
    kept = ((turns - low) / (high - low)).clamp(0, 1)
    return (1 - kept) * frequencies / rope["factor"] + kept * frequencies


class Attention(nn.Module):
    """Holds the attention weights; ``Layer`` applies them."""

    is_causal = True

    def __init__(self, config: LlamaConfig, layer: int) -> None:
        super().__init__()
        self.layer_idx = layer
        self.use_rope = layer not in config.layers_without_rope
        queries, keys = (count * config.head_dim for count in (config.num_attention_heads, config.num_key_value_heads))
        self.q_proj = nn.Linear(config.hidden_size, queries, bias=False)
        self.k_proj = nn.Linear(config.hidden_size, keys, bias=False)
        self.v_proj = nn.Linear(config.hidden_size, keys, bias=False)
        self.o_proj = nn.Linear(queries, config.hidden_size, bias=False)


class MLP(nn.Module):
    def __init__(self, config: LlamaConfig) -> None:
        super().__init__()
        self.gate_proj = nn.Linear(config.hidden_size, config.intermediate_size, bias=False)
        self.up_proj = nn.Linear(config.hidden_size, config.intermediate_size, bias=False)
        self.down_proj = nn.Linear(config.intermediate_size, config.hidden_size, bias=False)
        self.act_fn = nn.SiLU()


class Layer(nn.Module):
    def __init__(self, config: LlamaConfig, layer: int) -> None:
        super().__init__()
        self.self_attn = Attention(config, layer)
        self.mlp = MLP(config)
        self.input_layernorm = RMSNorm(config.hidden_size, config.rms_norm_eps)
        self.post_attention_layernorm = RMSNorm(config.hidden_size, config.rms_norm_eps)

    def forward(self, rows: Tensor, *, position_embeddings: tuple[Tensor, Tensor]) -> Tensor:
        attention, mlp = self.self_attn, self.mlp
        normed = rms_norm(self.input_layernorm, rows)
        cos, sin = (part.unsqueeze(1) for part in position_embeddings)
        query, key, value = (
            project(normed).view(*rows.shape[:-1], -1, cos.shape[-1]).transpose(1, 2)
            for project in (attention.q_proj, attention.k_proj, attention.v_proj)
        )
        if attention.use_rope:
            query, key = apply_rope(query, cos, sin), apply_rope(key, cos, sin)
        attended, _ = attention_function(attention, query, key, value, None, scaling=cos.shape[-1] ** -0.5)
        rows = rows + attention.o_proj(attended.reshape(*rows.shape[:-1], -1).contiguous())
        normed = rms_norm(self.post_attention_layernorm, rows)
        out: Tensor = rows + mlp.down_proj(mlp.act_fn(mlp.gate_proj(normed)) * mlp.up_proj(normed))
        return out


def rms_norm(norm: Any, rows: Tensor) -> Tensor:
    wide = rows.to(torch.float32)
    wide = wide * torch.rsqrt(wide.pow(2).mean(-1, keepdim=True) + norm.variance_epsilon)
    out: Tensor = norm.weight * wide.to(rows.dtype)
    return out


class Decoder(nn.Module):
    def __init__(self, config: LlamaConfig) -> None:
        super().__init__()
        # Random initialisation, even of a meta tensor, would make torch import its compiler.
        self.embed_tokens = nn.Embedding(
            config.vocab_size, config.hidden_size, _weight=torch.empty(config.vocab_size, config.hidden_size)
        )
        self.layers = nn.ModuleList([Layer(config, layer) for layer in range(config.num_hidden_layers)])
        self.norm = RMSNorm(config.hidden_size, config.rms_norm_eps)
        self.rotary_emb = Rotary(config)

    def forward(self, input_ids: Tensor, position_ids: Tensor, *, use_cache: bool = False) -> Tensor:
        """Map tokens and positions, int64 [1, N], to hidden states [1, N, H]."""
        assert not use_cache
        rows: Tensor = self.embed_tokens(input_ids)
        embeddings = self.rotary_emb(rows, position_ids=position_ids)
        for layer in self.layers:
            rows = layer(rows, position_embeddings=embeddings)
        out: Tensor = self.norm(rows)
        return out


class Llama(nn.Module):
    """The parts of transformers' causal LM interface that the engine uses."""

    def __init__(self, config: LlamaConfig, generation_config: _GenerationConfig) -> None:
        super().__init__()
        self.config = config
        self.generation_config = generation_config
        self.model = Decoder(config)
        self.lm_head = nn.Linear(config.hidden_size, config.vocab_size, bias=False)

    @property
    def dtype(self) -> torch.dtype:
        return self.model.norm.weight.dtype

    def get_decoder(self) -> Decoder:
        return self.model

    def get_input_embeddings(self) -> nn.Module:
        return self.model.embed_tokens

    def get_output_embeddings(self) -> nn.Module:
        return self.lm_head

    def set_attn_implementation(self, name: str) -> None:
        """Do nothing: this model always uses the engine's attention."""

    def forward(
        self,
        input_ids: Tensor,
        position_ids: Tensor | None = None,
        logits_to_keep: Tensor | None = None,
        **options: Any,
    ) -> _Output:
        """Return logits [1, R, V] for the rows in ``logits_to_keep`` (int64 [R]), or for all rows."""
        if position_ids is None:
            position_ids = torch.arange(input_ids.shape[1], device=input_ids.device)[None]
        rows = self.model(input_ids, position_ids, **options)
        return _Output(self.lm_head(rows if logits_to_keep is None else rows[:, logits_to_keep, :]))


def config_of(folder: Path) -> LlamaConfig | None:
    """Return a folder's Llama configuration, or None if transformers has to load the model."""
    return LlamaConfig.from_json(read_json(folder / CONFIG))


def load(
    folder: Path, config: LlamaConfig, *, dtype: torch.dtype, layers: int | None = None, lazy: bool = False
) -> Llama:
    """Load a model as ``hugging_face.load_model`` does.

    Raises InvalidRequest if it has fewer layers, or if the weights do not match the configuration.
    """
    total_layers = config.num_hidden_layers
    if layers is not None:
        check_truncation(total_layers, layers)
        config = replace(config, num_hidden_layers=layers)
    weights = Weights(folder)
    if config.num_hidden_layers > len(weights.shapes):  # building them could take forever
        expected = f"weights for {config.num_hidden_layers} layers"
        raise InvalidRequest("model", expected=expected, got=Described(f"{len(weights.shapes)} tensors"))
    with as_invalid_request(folder), torch.device("meta"):  # weights come from the files
        model = Llama(config, _GenerationConfig(read_eos_token_ids(folder)))
    names = {name: name for name in model.state_dict()}
    if config.tie_word_embeddings and _HEAD not in weights:
        names[_HEAD] = _EMBEDDING
    shapes = {names[name]: tuple(tensor.shape) for name, tensor in model.state_dict().items()}
    found = weights.shapes
    require_exact_weights(
        missing=[name for name in shapes if name not in weights],
        mismatched=[(name, found[name], shape) for name, shape in shapes.items() if found.get(name, shape) != shape],
        unexpected=[
            name
            for name in found.keys() - shapes.keys()
            if not name.endswith(_COMPUTED) and not is_dropped_layer(name, config.num_hidden_layers, total_layers)
        ],
    )
    for name, stored in names.items():
        module = model.get_submodule(name.removesuffix(".weight"))
        if isinstance(module, RMSNorm):
            module.weight = nn.Parameter(weights.tensor(stored).to(dtype))
        else:
            weights.install(module, stored, dtype, lazy=lazy)
    return model


def _positive(*values: object, kinds: tuple[type, ...] = (int,)) -> bool:
    return all(type(value) in kinds and value > 0 for value in values)  # type: ignore[operator]


def apply_rope(heads: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    """heads: [1, heads, N, dim]; cos, sin: [1, 1, N, dim] → as heads."""
    half = heads.shape[-1] // 2
    rotated = torch.cat((-heads[..., half:], heads[..., :half]), dim=-1)
    return (heads * cos) + (rotated * sin)
