"""The configuration of EAGLE-3 drafters. Does not import torch."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.drafters.hidden.base_config import (
    BaseDrafterConfig,
    RopeScaling,
    get_field,
    parse_base_fields,
    parse_rope,
    require_value,
)

EAGLE3 = "eagle3"
LLAMA = "llama"
QWEN3 = "qwen3"
DEFAULT_DRAFT_TOKENS = 7  # the number of steps in the paper's training-time test
LAYER_IDS_KEY = "eagle_aux_hidden_state_layer_ids"
NORM_OPTIONS = ("norm_before_residual", "norm_before_fc", "fc_norm", "norm_output")


@dataclass(frozen=True, kw_only=True)
class EagleConfig(BaseDrafterConfig):
    """A single-layer EAGLE-3 drafter with its own LM head."""

    rope_scaling: RopeScaling | None = None
    model_type: str = LLAMA  # the decoder layer's architecture; qwen3 adds query and key norms
    draft_tokens: int = DEFAULT_DRAFT_TOKENS  # the maximum draft length
    norm_before_residual: bool = False  # use the normalised hidden state as the residual
    norm_before_fc: bool = False  # normalise the target's concatenated hidden states before the projection
    fc_norm: bool = False  # normalise each of them separately instead
    norm_output: bool = False  # normalise the layer's output before feeding it back

    def __post_init__(self) -> None:
        super().__post_init__()
        self._require_positive("draft_tokens")
        if self.norm_before_fc and self.fc_norm:
            problem = "it cannot be combined with norm_before_fc"
            raise InvalidRequest("fc_norm", problem=problem, hint="set only one of them")

    @property
    def drafter(self) -> str:
        return EAGLE3

    @property
    def block_size(self) -> int:
        """The number of KV cache positions that drafting needs beyond the context."""
        return self.draft_tokens

    def to_json(self) -> dict[str, Any]:
        fields = {
            "transformer_layer_config": self._layer_json(self.model_type, 1, self.rope_scaling),
            "draft_vocab_size": self.draft_vocab_size,
            "target_hidden_size": None,
            **{option: getattr(self, option) for option in NORM_OPTIONS},
            LAYER_IDS_KEY: [layer_id + 1 for layer_id in self.target_layer_ids],
        }
        return self._config_json("Eagle3Speculator", EAGLE3, self.draft_tokens, fields)

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> EagleConfig:
        """Parse a config that does not rely on transformers' defaults. Raises InvalidRequest or Unsupported."""
        layer = get_field(data, "transformer_layer_config", dict)
        model_type = get_field(layer, "model_type", str)
        require_model_type(model_type)
        require_value("transformer_layer_config.num_hidden_layers", layer.get("num_hidden_layers"), 1)
        require_value("transformer_layer_config.mlp_bias", bool(layer.get("mlp_bias")), False)
        fields = parse_base_fields(data, LAYER_IDS_KEY)
        fields |= {option: get_field(data, option, bool, False) for option in NORM_OPTIONS}
        theta, scaling = parse_rope(layer, allow_llama3=True)
        methods = get_field(get_field(data, "speculators_config", dict, {}), "proposal_methods", list, [])
        method = methods[0] if methods and isinstance(methods[0], dict) else {}
        draft_tokens = get_field(method, "speculative_tokens", int, DEFAULT_DRAFT_TOKENS)
        return cls(**fields, rope_theta=theta, rope_scaling=scaling, model_type=model_type, draft_tokens=draft_tokens)


def require_model_type(model_type: object) -> None:
    if model_type not in (LLAMA, QWEN3):
        raise Unsupported("transformer_layer_config.model_type", got=model_type, hint=f"it must be {LLAMA} or {QWEN3}")
