"""Converts third-party EAGLE-3 checkpoints: vLLM's ``speculators``, and the layout of SafeAILab, SGLang and SpecForge.

The latter has a flat Llama config (architecture ``LlamaForCausalLMEagle3``) and different tensor names, and often uses
``pytorch_model.bin``. Both omit transformers' defaults, and most checkpoints leave the target layers to convention.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from paceline.common.types.errors import Described, InvalidRequest, Unsupported, quoted, reason_of
from paceline.drafters.hidden.eagle.config import (
    EAGLE3,
    LAYER_IDS_KEY,
    LLAMA,
    NORM_OPTIONS,
    QWEN3,
    EagleConfig,
    require_model_type,
)
from paceline.drafters.hidden.target_weights import LM_HEAD_TENSOR, TargetWeights

_IGNORED_PREFIXES = ("verifier_", "layers.0.self_attn.rotary_emb.")  # the target's weights, and recomputed buffers


def is_eagle3(data: Mapping[str, Any]) -> bool:
    """Return whether a config describes an EAGLE-3 drafter. Raises Unsupported for other EAGLE variants."""
    model_type = str(data.get("speculators_model_type", ""))
    names = [name for name in (model_type, *map(str, data.get("architectures") or [])) if "eagle" in name.lower()]
    if names and (model_type not in ("", EAGLE3) or not any(EAGLE3 in name.lower() for name in names)):
        problem = f"{quoted(names[0])} is an unsupported variant of EAGLE"
        raise Unsupported("drafter", got=names[0], problem=problem, hint="use an EAGLE-3 drafter")
    return bool(names)


def parse_config(data: Mapping[str, Any], num_target_layers: int) -> EagleConfig:
    """Parse a config in either layout. Raises InvalidRequest or Unsupported."""
    if "speculators_model_type" in data:
        layer_ids = data.get(LAYER_IDS_KEY)
        layer = data.get("transformer_layer_config") or {}
        fields = dict(data)
    else:
        layer_ids = _flat_layer_ids(data.get("eagle_config") or {})
        layer = {"model_type": LLAMA, "num_hidden_layers": 1, **data}  # this layout has a single ``midlayer``
        fields = {name: data[name] for name in (*NORM_OPTIONS, "target_hidden_size") if name in data}
        fields["draft_vocab_size"] = data.get("draft_vocab_size") or data.get("vocab_size")
    layer_ids = layer_ids or [2, num_target_layers // 2, num_target_layers - 3]  # the conventional layers
    if max(layer_ids) > num_target_layers:
        raise InvalidRequest(
            LAYER_IDS_KEY, expected=f"ids within the target's {num_target_layers} layers", got=layer_ids
        )
    return EagleConfig.from_json(fields | {"transformer_layer_config": _with_defaults(layer), LAYER_IDS_KEY: layer_ids})


def _flat_layer_ids(eagle_config: Mapping[str, Any]) -> list[int]:
    """Return the layer ids of an ``eagle_config`` in the numbering of ``speculators``.

    Some checkpoints number layer outputs and others layer inputs. None reads the embedding, so, as in SGLang, a list
    that starts with 1 means outputs and any other means inputs.
    """
    if not eagle_config.get("use_aux_hidden_state", True):
        raise Unsupported("eagle_config.use_aux_hidden_state", got=False, hint="EAGLE-3 reads three hidden states")
    layer_ids = [int(layer_id) for layer_id in eagle_config.get(LAYER_IDS_KEY) or ()]
    return [layer_id + 1 for layer_id in layer_ids] if layer_ids[:1] == [1] else layer_ids


def _with_defaults(layer: Mapping[str, Any]) -> dict[str, Any]:
    """Fill in transformers' defaults. The imports are slow, and only this function needs them."""
    from huggingface_hub.errors import StrictDataclassError  # noqa: PLC0415
    from transformers import LlamaConfig, Qwen3Config  # noqa: PLC0415

    model_type = layer.get("model_type", QWEN3)
    require_model_type(model_type)
    config_class: Any = LlamaConfig if model_type == LLAMA else Qwen3Config
    fields = {name: value for name, value in layer.items() if value is not None}
    try:
        return dict(config_class.from_dict(fields).to_dict())
    except (StrictDataclassError, ValueError, TypeError, KeyError) as error:
        problem = f"it does not describe a valid {model_type} layer: {reason_of(error)}"
        raise InvalidRequest("transformer_layer_config", problem=problem) from error


def convert_tensors(stored: Mapping[str, Tensor], config: EagleConfig, target: TargetWeights) -> dict[str, Tensor]:
    """Rename tensors to the names of ``speculators``. As in that package, a missing LM head is the target's."""
    tensors = {}
    for stored_name, tensor in stored.items():
        name = stored_name.removeprefix("model.")
        if name.startswith("midlayer."):
            name = "layers.0." + name.removeprefix("midlayer.")
        if name in tensors:
            expected = f"one tensor for {name}"
            raise InvalidRequest("drafter", expected=expected, got=Described(f"a second one, {stored_name}"))
        if not name.startswith(_IGNORED_PREFIXES):
            tensors[name] = tensor
    if "t2d" in tensors:
        _check_t2d(tensors["t2d"], tensors.get("d2t"), config.vocab_size)
    if LM_HEAD_TENSOR not in tensors:
        tensors[LM_HEAD_TENSOR] = target.head()[tensors["t2d"].bool() if "t2d" in tensors else slice(None)]
    return tensors


def _check_t2d(t2d: Tensor, d2t: Tensor | None, vocab_size: int) -> None:
    if t2d.shape != (vocab_size,):
        raise InvalidRequest("t2d", expected=f"the shape {[vocab_size]}", got=list(t2d.shape))
    if d2t is not None:
        target_ids = d2t.long() + torch.arange(len(d2t))
        if not torch.equal(target_ids, t2d.bool().nonzero().flatten()):
            raise InvalidRequest("d2t", expected="the tokens that t2d marks, ascending", got=target_ids[:8].tolist())
