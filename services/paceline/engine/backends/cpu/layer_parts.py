"""Finds the modules of a decoder layer that the fused layer can run. ``layer_formula`` lists its options."""

from collections.abc import Sequence
from typing import Any

from torch import nn

from paceline.engine.backends.cpu.layer_formula import AttentionParts, LayerParts, MixtureParts, MlpParts
from paceline.engine.backends.cpu.native import KvSource
from paceline.engine.kv_cache.shapes import LayerShape
from paceline.engine.layers.activations import Activation, activation_of
from paceline.engine.layers.attention import kv_layer
from paceline.engine.layers.experts import SOFTMAX_MIXTURES
from paceline.engine.layers.recurrent import RecurrentLayer

_MIXTURE_BESIDE_MLP = (
    "router experts pre_feedforward_layernorm_2 post_feedforward_layernorm_1 post_feedforward_layernorm_2"
)
_LAYER_INPUT = "per_layer_input_gate per_layer_projection post_per_layer_input_norm act_fn"


def find_parts(layer: Any, shapes: Sequence[LayerShape]) -> LayerParts | None:
    """Return None if the layer has other modules or sizes. Only a run can show that it follows the formula."""
    output_norms = _children(layer, "post_attention_layernorm post_feedforward_layernorm")
    mlp_norm = "pre_feedforward_layernorm" if output_norms else "post_attention_layernorm"
    norms = _children(layer, f"input_layernorm {mlp_norm}", "operator_norm ffn_norm")
    mixers = _children(layer, "self_attn", "linear_attn", "conv")
    mlps = _children(layer, "mlp", "feed_forward")
    # Only Gemma 4 has a layer scalar, a mixture beside the MLP, and an input for each layer.
    scale = getattr(layer, "layer_scalar", None) if output_norms else None
    beside = [] if scale is None else _children(layer, _MIXTURE_BESIDE_MLP)
    layer_input = [] if scale is None else _children(layer, _LAYER_INPUT)

    known = [*norms, *output_norms, *mixers, *mlps, *beside, *layer_input]
    is_complete = (norms or output_norms) and mixers and mlps
    if not is_complete or not _has_only(layer, known):
        return None

    mixer = mixers[0] if isinstance(mixers[0], RecurrentLayer) else _find_attention(mixers[0], shapes)
    mixture = MixtureParts(beside[0], beside[1], norms=beside[2:]) if beside else None
    dense = mlps
    block = mlps[0]
    if type(block).__name__ in SOFTMAX_MIXTURES and not output_norms:  # the experts replace the MLP
        router = _children(block, "gate", "router")[0]
        mixture = MixtureParts(router, block.experts, block)
        dense = _children(block, "shared_expert")
    mlp = _find_mlp(dense[0]) if dense else None
    if mixer is None or (dense and mlp is None):
        return None
    if not all(_is_rms_norm(norm, mixer.out_proj.out_features) for norm in norms + output_norms):
        return None
    return LayerParts(mixer, mlp, mixture, norms, output_norms, layer_input[:3], scale)


def _find_attention(module: Any, shapes: Sequence[LayerShape]) -> AttentionParts | None:
    in_projs = _children(module, "q_proj k_proj v_proj", "qkv_proj", "q_proj k_proj", "q_proj")
    output = _children(module, "o_proj", "out_proj")
    if not (in_projs and output) or not _are_linear(in_projs + output):
        return None
    if kv_layer(module) != module.layer_idx:
        source = KvSource.EARLIER_LAYER
        head_norms = _children(module, "q_norm")
    else:
        source = KvSource.KEYS_AS_VALUES if len(in_projs) == 2 else KvSource.KEYS_AND_VALUES
        head_norms = _children(module, "q_norm k_norm v_norm", "q_norm k_norm", "q_layernorm k_layernorm")
    shape = shapes[kv_layer(module)]
    # The projections may be merged, so the queries' width is what keys and values leave.
    kv_width = shape.kv_heads * shape.key_dim
    num_kv_projections = 2 - source
    queries = sum(linear.out_features for linear in in_projs) - num_kv_projections * kv_width
    has_gate = queries == 2 * output[0].in_features  # the query projection also computes the output's gate
    fits = shape.key_dim == shape.value_dim and (has_gate or queries == output[0].in_features)
    if not fits or not _has_only(module, [*head_norms, *in_projs, *output]):
        return None
    projection_norms: list[Any] = []
    if not all(_is_rms_norm(norm, shape.key_dim) for norm in head_norms):
        # OLMo normalises the whole projection instead of each head.
        projection_norms = head_norms
        head_norms = []
        is_plain = source is KvSource.KEYS_AND_VALUES and not has_gate
        widths = (queries, kv_width)
        if not is_plain or len(projection_norms) != len(widths):
            return None
        if not all(map(_is_rms_norm, projection_norms, widths)):
            return None
    rotary_dim = _rotary_dim(module, shape)
    sinks = getattr(module, "sinks", None)
    return AttentionParts(
        module, shape, rotary_dim, head_norms, in_projs, output[0], has_gate, source, sinks, projection_norms
    )


def _find_mlp(module: Any) -> MlpParts | None:
    linears = _children(module, "gate_proj up_proj down_proj", "gate_up_proj down_proj", "w1 w3 w2")
    activations = _children(module, "act_fn", "activation_fn")
    if not linears or not _are_linear(linears) or not _has_only(module, [*linears, *activations]):
        return None
    *gate_up, down = linears
    kind = activation_of(activations[0]) if activations else Activation.SILU  # LFM2 calls the function
    if kind is None or sum(linear.out_features for linear in gate_up) != 2 * down.in_features:
        return None
    return MlpParts(gate_up, down, kind)


def _rotary_dim(attention: Any, shape: LayerShape) -> int:
    if not getattr(attention, "use_rope", True):
        return 0
    config = getattr(attention, "config", None)
    rope = getattr(config, "rope_parameters", None) or {}
    rotated_share = rope.get("partial_rotary_factor") or 1
    return int(shape.key_dim * rotated_share)


def _children(module: Any, *alternatives: str) -> list[Any]:
    """Return the submodules of the first alternative that the module has in full. Spaces separate its names."""
    for names in alternatives:
        children = [getattr(module, name, None) for name in names.split()]
        if all(isinstance(child, nn.Module) for child in children):
            return children
    return []


def _has_only(module: nn.Module, known: list[Any]) -> bool:
    return all(child in known or type(child) is nn.Dropout for child in module.children())


def _are_linear(modules: list[Any]) -> bool:
    return all(type(module) is nn.Linear for module in modules)


def _is_rms_norm(module: nn.Module, width: int) -> bool:
    shapes = {name: tuple(weight.shape) for name, weight in module.named_parameters()}
    eps = getattr(module, "variance_epsilon", getattr(module, "eps", None))
    expected = {"weight": (width,)} if getattr(module, "with_scale", True) else {}
    return shapes == expected and eps is not None
