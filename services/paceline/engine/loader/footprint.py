"""Estimates a model's memory use from its files, without loading it."""

from dataclasses import dataclass

from paceline.engine.kv_cache.shapes import CacheShape
from paceline.engine.loader.checkpoint.cache_shape import cache_shape, dimension
from paceline.engine.loader.checkpoint.model_files import CONFIG, GROWTH_BYTES, NUM_PARAMETERS, read_json, stored_bytes
from paceline.engine.loader.checkpoint.model_types import has_mxfp4_experts
from paceline.engine.loader.resolver import LocalModel

_QUANTISED_BYTES = {"int8": 1.1, "w8a8": 1.1, "int4": 0.67}  # per weight, with scales
_MXFP4_BYTES = 17 / 32
_PACKING_OVERHEAD = 1.03  # the kernels keep 6-bit multipliers in whole bytes


@dataclass(frozen=True, slots=True)
class Footprint:
    """Approximate sizes in bytes."""

    weights: int
    kv_per_token: int  # in all layers, with a window or not
    features_per_token: int  # for each projector
    layers: int
    parameters: int = 0
    expert_share: float = 0.0  # of the weights, in routed experts
    active_expert_share: float = 1.0  # of those experts, used by one token
    recurrent_layers: int = 0  # among ``layers``; they have no KV entries
    vocab_size: int = 0
    embedding_share: float = 0.0  # of the weights, in an embedding that is not also the LM head; a step hardly reads it
    layer_shapes: CacheShape | None = None  # None without the model's configuration

    @property
    def cache_shape(self) -> CacheShape:
        return self.layer_shapes or CacheShape.without_layers(self.kv_per_token)


def file_bytes(model: LocalModel) -> int:
    """Size of the weight files, downloaded or not."""
    if model.pending is not None:
        return model.pending.num_bytes
    return stored_bytes(model.folder)


def footprint(model: LocalModel, dtype: str, quantisation: str = "") -> Footprint:
    """Estimate a language model or drafter checkpoint. Unrecognised dimensions default to those of an 8B model."""
    config = read_json(model.folder / CONFIG)
    parameters = file_bytes(model) / _item_bytes(config.get("dtype") or config.get("torch_dtype"))
    weight_bytes = bytes_per_value(dtype, quantisation)
    if NUM_PARAMETERS in config:  # a quantised GGUF file
        parameters = dimension(config, NUM_PARAMETERS, default=1)
        packed_bytes = _PACKING_OVERHEAD * file_bytes(model) + dimension(config, GROWTH_BYTES, default=0)
        weight_bytes = _QUANTISED_BYTES.get(quantisation, packed_bytes / parameters)
    is_untied = config.get("tie_word_embeddings") is False
    nested = config.get("text_config") or config.get("transformer_layer_config")
    config = nested if isinstance(nested, dict) else config
    layers = dimension(config, "num_hidden_layers", "n_layer", "num_layers", default=32)
    hidden = dimension(config, "hidden_size", "n_embd", "d_model", default=4096)
    num_layers = min(model.layers or layers, layers)
    item_bytes = _item_bytes(dtype)
    shape = cache_shape(config, num_layers, item_bytes)
    experts = dimension(config, "num_local_experts", "num_experts", "n_routed_experts", default=0)
    expert_width = dimension(config, "moe_intermediate_size", "intermediate_size", default=hidden)
    expert_layers = layers - min(layers, dimension(config, "first_k_dense_replace", default=0))
    expert_parameters = expert_layers * experts * 3 * hidden * expert_width
    if has_mxfp4_experts(config):
        parameters += expert_parameters * (1 - _MXFP4_BYTES / 2)
        weight_bytes = _QUANTISED_BYTES.get(quantisation, file_bytes(model) / parameters)
    used_experts = dimension(config, "num_experts_per_tok", "top_k_experts", default=experts)
    vocab_size = dimension(config, "vocab_size", default=0)
    has_both_tables = is_untied and 2 * vocab_size * hidden < parameters  # a drafter may borrow the target's
    return Footprint(
        weights=int(parameters * num_layers / layers * weight_bytes),
        kv_per_token=shape.token_bytes,
        features_per_token=hidden * item_bytes,
        layers=num_layers,
        recurrent_layers=len(shape.recurrent),
        layer_shapes=shape,
        parameters=int(parameters * num_layers / layers),
        expert_share=min(expert_parameters, parameters) / max(1, parameters),
        active_expert_share=min(experts, used_experts) / max(1, experts),
        vocab_size=vocab_size,
        embedding_share=vocab_size * hidden / parameters if has_both_tables else 0.0,
    )


def bytes_per_value(dtype: str, quantisation: str = "") -> float:
    return _QUANTISED_BYTES.get(quantisation, _item_bytes(dtype))


def _item_bytes(dtype: object) -> int:
    return 4 if dtype == "float32" else 2
