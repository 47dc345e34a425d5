"""The configuration that all hidden-state drafters share, and its ``config.json`` form. Does not import torch.

The file follows vLLM's ``speculators`` package. Fields that it lacks go in an extra ``paceline`` block, which it
preserves. Its layer ids are one higher than ours: it numbers the embedding output 0 and decoder layer i's output i + 1.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from itertools import pairwise
from typing import Any

from paceline.common.types.errors import Described, InvalidRequest, Unsupported
from paceline.common.types.format_version import check_format_version

FORMAT_VERSION = 1  # of the ``paceline`` block
SPECULATORS_VERSION = "0.9.0"

_TYPE_NAMES: dict[type, str] = {
    int: "an integer",
    float: "a number",
    bool: "true or false",
    str: "a string",
    list: "a list",
    dict: "an object",
}


@dataclass(frozen=True, slots=True)
class RopeScaling:
    """Llama 3.1's RoPE scaling, which transformers calls ``llama3``."""

    factor: float
    low_freq_factor: float
    high_freq_factor: float
    original_max_position_embeddings: int


@dataclass(frozen=True, kw_only=True)
class BaseDrafterConfig:
    """Construction raises InvalidRequest for an invalid shape.

    Tensor shapes in this package use H for ``hidden_size``, d for ``head_dim``, V for ``vocab_size``, Vd for
    ``draft_vocab_size``, L for ``len(target_layer_ids)`` and K for ``draft_tokens``.
    """

    hidden_size: int  # equal to the target's
    intermediate_size: int
    num_attention_heads: int
    num_key_value_heads: int
    head_dim: int
    rms_norm_eps: float
    rope_theta: float
    vocab_size: int  # of the target
    draft_vocab_size: int
    target_layer_ids: tuple[int, ...]  # -1 is the embedding output, and i is the output of decoder layer i
    max_position_embeddings: int = 8192
    target_model: str = ""  # name or folder
    target_architecture: str = ""
    target_fingerprint: str = ""  # engine.loader.identity.fingerprint of the target's folder; empty skips the check

    def __post_init__(self) -> None:
        self._require_positive("hidden_size", "intermediate_size", "vocab_size", "draft_vocab_size")
        self._require_positive("num_attention_heads", "num_key_value_heads", "head_dim")
        if self.draft_vocab_size > self.vocab_size:
            expected = f"at most vocab_size ({self.vocab_size})"
            raise InvalidRequest("draft_vocab_size", expected=expected, got=self.draft_vocab_size)
        if self.num_attention_heads % self.num_key_value_heads:
            expected = f"a multiple of num_key_value_heads ({self.num_key_value_heads})"
            raise InvalidRequest("num_attention_heads", expected=expected, got=self.num_attention_heads)
        if self.head_dim % 2:
            raise InvalidRequest("head_dim", expected="an even number, as RoPE requires", got=self.head_dim)
        layer_ids = self.target_layer_ids
        if not layer_ids or layer_ids[0] < -1 or any(a >= b for a, b in pairwise(layer_ids)):
            expected = "strictly increasing layer ids, with -1 for the embedding"
            raise InvalidRequest("target_layer_ids", expected=expected, got=list(layer_ids))

    def _require_positive(self, *fields: str) -> None:
        for field in fields:
            if getattr(self, field) < 1:
                raise InvalidRequest(field, expected="at least 1", got=getattr(self, field))

    def _config_json(
        self, architecture: str, algorithm: str, draft_tokens: int, fields: Mapping[str, Any]
    ) -> dict[str, Any]:
        return {
            "architectures": [architecture],
            "speculators_model_type": algorithm,
            "speculators_version": SPECULATORS_VERSION,
            "speculators_config": {
                "algorithm": algorithm,
                "default_proposal_method": "greedy",
                "proposal_methods": [{"proposal_type": "greedy", "speculative_tokens": draft_tokens}],
                "verifier": {
                    "name_or_path": self.target_model or None,
                    "architectures": [self.target_architecture] if self.target_architecture else [],
                },
            },
            **fields,
            "paceline": {"format": FORMAT_VERSION, "target_fingerprint": self.target_fingerprint},
        }

    def _layer_json(
        self, model_type: str, num_layers: int, scaling: RopeScaling | None = None, **fields: Any
    ) -> dict[str, Any]:
        rope = {"rope_type": "llama3" if scaling else "default", "rope_theta": self.rope_theta}
        return {
            "model_type": model_type,
            "hidden_size": self.hidden_size,
            "intermediate_size": self.intermediate_size,
            "num_hidden_layers": num_layers,
            "num_attention_heads": self.num_attention_heads,
            "num_key_value_heads": self.num_key_value_heads,
            "head_dim": self.head_dim,
            "hidden_act": "silu",
            "attention_bias": False,
            "attention_dropout": 0.0,
            "rms_norm_eps": self.rms_norm_eps,
            "rope_parameters": rope | asdict(scaling) if scaling else rope,
            "max_position_embeddings": self.max_position_embeddings,
            **fields,
            "vocab_size": self.vocab_size,
            "tie_word_embeddings": False,
        }


def parse_base_fields(data: Mapping[str, Any], layer_ids_key: str) -> dict[str, Any]:
    """Return the fields of ``BaseDrafterConfig`` other than ``rope_theta``. Raises InvalidRequest or Unsupported."""
    layer = get_field(data, "transformer_layer_config", dict)
    require_value("transformer_layer_config.hidden_act", layer.get("hidden_act", "silu"), "silu")
    for flag in ("attention_bias", "use_sliding_window"):
        require_value(f"transformer_layer_config.{flag}", bool(layer.get(flag)), False)
    if any(layer_type != "full_attention" for layer_type in layer.get("layer_types") or ()):
        raise Unsupported("transformer_layer_config.layer_types", got=layer["layer_types"], hint="use full attention")
    if data.get("target_hidden_size") not in (None, layer.get("hidden_size")):
        hint = "the drafter and the target must have the same hidden size"
        raise Unsupported("target_hidden_size", got=data["target_hidden_size"], hint=hint)
    paceline = paceline_block(data)
    target = get_field(get_field(data, "speculators_config", dict, {}), "verifier", dict, {})
    num_heads = get_field(layer, "num_attention_heads", int)
    hidden_size = get_field(layer, "hidden_size", int)
    return {
        "hidden_size": hidden_size,
        "intermediate_size": get_field(layer, "intermediate_size", int),
        "num_attention_heads": num_heads,
        "num_key_value_heads": get_field(layer, "num_key_value_heads", int, num_heads),
        "head_dim": get_field(layer, "head_dim", int, hidden_size // max(num_heads, 1)),
        "rms_norm_eps": get_field(layer, "rms_norm_eps", float, 1e-6),
        "vocab_size": get_field(layer, "vocab_size", int),
        "draft_vocab_size": get_field(data, "draft_vocab_size", int),
        "target_layer_ids": tuple(layer_id - 1 for layer_id in get_int_list(data, layer_ids_key)),
        "max_position_embeddings": get_field(layer, "max_position_embeddings", int, 32768),
        "target_model": get_field(target, "name_or_path", str, ""),
        "target_architecture": str(next(iter(get_field(target, "architectures", list, [])), "")),
        "target_fingerprint": get_field(paceline, "target_fingerprint", str, ""),
    }


def paceline_block(data: Mapping[str, Any]) -> Mapping[str, Any]:
    """Raises InvalidRequest for an unsupported format version."""
    block = get_field(data, "paceline", dict, {})
    check_format_version("paceline.format", block, FORMAT_VERSION, "format")
    return block


def parse_rope(layer: Mapping[str, Any], *, allow_llama3: bool = False) -> tuple[float, RopeScaling | None]:
    """Return the RoPE base and scaling. Accepts transformers' nested and older flat forms, with its precedence."""
    rope = get_field(layer, "rope_scaling", dict, {}) or get_field(layer, "rope_parameters", dict, {})
    rope_type = rope.get("rope_type") or rope.get("type") or "default"
    rotary_factor = rope.get("partial_rotary_factor") or layer.get("partial_rotary_factor") or 1
    scaled = allow_llama3 and rope_type == "llama3"
    if rotary_factor != 1 or not (scaled or rope_type == "default"):
        hint = "use the default rotary embedding"
        got = rope_type if rotary_factor == 1 else Described(f"a partial_rotary_factor of {rotary_factor}")
        raise Unsupported("transformer_layer_config.rope_parameters", got=got, hint=hint)
    theta = get_field(rope, "rope_theta", float, get_field(layer, "rope_theta", float, 10000.0))
    if not scaled:
        return theta, None
    return theta, RopeScaling(
        factor=get_field(rope, "factor", float),
        low_freq_factor=get_field(rope, "low_freq_factor", float),
        high_freq_factor=get_field(rope, "high_freq_factor", float),
        original_max_position_embeddings=get_field(rope, "original_max_position_embeddings", int),
    )


def require_value(field: str, got: object, supported: object) -> None:
    if got != supported:
        raise Unsupported(field, got=got, hint=f"it must be {supported!r}")


def get_field[T](data: Mapping[str, Any], field: str, value_type: type[T], default: T | None = None) -> T:
    """Return a field, or the default if it is absent or null. Raises InvalidRequest unless the result has the type."""
    value = data.get(field)
    value = default if value is None else value
    if value_type is float and type(value) is int:
        value = float(value)
    if type(value) is not value_type:
        raise InvalidRequest(field, expected=f"{_TYPE_NAMES[value_type]} in config.json", got=value)
    return value


def get_int_list(data: Mapping[str, Any], field: str) -> list[int]:
    values = get_field(data, field, list)
    if not all(type(value) is int for value in values):
        raise InvalidRequest(field, expected="integers in config.json", got=values)
    return values
