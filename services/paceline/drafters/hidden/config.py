"""The configuration of DSpark and DFlash drafters. Does not import torch."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.drafters.hidden.base_config import (
    BaseDrafterConfig,
    get_field,
    parse_base_fields,
    parse_rope,
    require_value,
)

DSPARK = "dspark"
DFLASH = "dflash"
_ARCHITECTURES = {DSPARK: "DSparkSpeculator", DFLASH: "DFlashSpeculator"}


@dataclass(frozen=True, kw_only=True)
class HiddenConfig(BaseDrafterConfig):
    """A drafter that predicts a block of tokens in one pass, using the target's embedding and LM head."""

    drafter: str  # dspark or dflash
    num_hidden_layers: int
    block_size: int  # the anchor (the last committed token) plus the mask tokens
    mask_token_id: int
    markov_rank: int = 0  # 0 disables the Markov head
    enable_confidence_head: bool = False
    confidence_head_with_markov: bool = False
    sample_from_anchor: bool = True  # whether the anchor's row predicts the first draft token

    def __post_init__(self) -> None:
        if self.drafter not in _ARCHITECTURES:
            raise InvalidRequest("speculators_model_type", expected=" or ".join(_ARCHITECTURES), got=self.drafter)
        super().__post_init__()
        self._require_positive("num_hidden_layers", "block_size")
        if not 0 <= self.mask_token_id < self.vocab_size:
            raise InvalidRequest("mask_token_id", expected=f"a token below {self.vocab_size}", got=self.mask_token_id)
        if self.markov_rank < 0:
            raise InvalidRequest("markov_rank", expected="0 or more", got=self.markov_rank)
        if self.drafter == DFLASH and (self.markov_rank or self.enable_confidence_head):
            problem = "a dflash drafter has no Markov or confidence head"
            raise InvalidRequest("markov_rank", problem=problem, hint="remove them, or use dspark")
        if self.confidence_head_with_markov and not (self.markov_rank and self.enable_confidence_head):
            problem = "it requires both a Markov head and a confidence head"
            raise InvalidRequest("confidence_head_with_markov", problem=problem, hint="add them, or set it to false")
        if self.draft_tokens < 1:
            raise InvalidRequest("block_size", expected="at least 2 when sample_from_anchor is false", got=1)

    @property
    def draft_tokens(self) -> int:
        return self.block_size if self.sample_from_anchor else self.block_size - 1

    @property
    def first_row(self) -> int:
        """The row of a block that predicts the first draft token."""
        return 0 if self.sample_from_anchor else 1

    def to_json(self) -> dict[str, Any]:
        layer_types = ["full_attention"] * self.num_hidden_layers
        fields = {
            "transformer_layer_config": self._layer_json("qwen3", self.num_hidden_layers, layer_types=layer_types),
            "draft_vocab_size": self.draft_vocab_size,
            "block_size": self.block_size,
            "target_hidden_size": None,
            "aux_hidden_state_layer_ids": [layer_id + 1 for layer_id in self.target_layer_ids],
            "mask_token_id": self.mask_token_id,
            "sample_from_anchor": self.sample_from_anchor,
        }
        if self.drafter == DSPARK:
            fields |= {
                "markov_rank": self.markov_rank,
                "markov_head_type": "vanilla",
                "enable_confidence_head": self.enable_confidence_head,
                "confidence_head_with_markov": self.confidence_head_with_markov,
            }
        return self._config_json(_ARCHITECTURES[self.drafter], self.drafter, self.draft_tokens, fields)

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> HiddenConfig:
        """Raises InvalidRequest for a missing or invalid field, and Unsupported for other drafters and variants."""
        drafter = data.get("speculators_model_type")
        if drafter not in _ARCHITECTURES:
            raise Unsupported("speculators_model_type", got=drafter, hint="train or import a dspark or dflash drafter")
        layer = get_field(data, "transformer_layer_config", dict)
        require_value("transformer_layer_config.model_type", layer.get("model_type", "qwen3"), "qwen3")
        require_value("markov_head_type", data.get("markov_head_type") or "vanilla", "vanilla")
        is_dspark = drafter == DSPARK
        return cls(
            **parse_base_fields(data, "aux_hidden_state_layer_ids"),
            drafter=drafter,
            num_hidden_layers=get_field(layer, "num_hidden_layers", int),
            rope_theta=parse_rope(layer)[0],
            block_size=get_field(data, "block_size", int),
            mask_token_id=get_field(data, "mask_token_id", int),
            markov_rank=get_field(data, "markov_rank", int, 256) if is_dspark else 0,
            enable_confidence_head=is_dspark and get_field(data, "enable_confidence_head", bool, True),
            confidence_head_with_markov=is_dspark and get_field(data, "confidence_head_with_markov", bool, True),
            sample_from_anchor=get_field(data, "sample_from_anchor", bool, is_dspark),
        )


def default_layer_ids(num_target_layers: int, count: int = 5) -> tuple[int, ...]:
    """Spread ``count`` layer ids evenly from the second layer to the third from last.

    This is DeepSpec's spacing: 1, 9, 17, 25 and 33 for the 36 layers of Qwen3-4B.
    """
    first = min(1, num_target_layers - 1)
    last = max(num_target_layers - 3, 0)
    if last <= first or count == 1:
        return (last,)
    return tuple(sorted({first + round(step * (last - first) / (count - 1)) for step in range(count)}))
