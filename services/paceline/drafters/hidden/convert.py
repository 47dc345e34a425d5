"""Imports and exports drafters in the checkpoint formats of vLLM's ``speculators`` and DeepSpec.

Unlike our checkpoints, those of ``speculators`` include the LM head's rows for a reduced vocabulary. DeepSpec uses the
same tensor names with a flat Qwen3 config, and always has the full vocabulary, the embedding and the LM head.
"""

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from paceline.common.types.errors import Described, InvalidRequest, Unsupported
from paceline.drafters.hidden import checkpoint, convert_eagle
from paceline.drafters.hidden.base_config import get_int_list
from paceline.drafters.hidden.config import DFLASH, DSPARK, HiddenConfig
from paceline.drafters.hidden.eagle.config import EagleConfig
from paceline.drafters.hidden.eagle.network import EagleDrafter
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.drafters.hidden.target_weights import EMBEDDING_TENSOR, LM_HEAD_TENSOR, TargetWeights
from paceline.engine.loader.checkpoint.weights import as_invalid_request
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.resolver import LocalModel

SPECULATORS = "speculators"
DEEPSPEC = "deepspec"
FORMATS = (SPECULATORS, DEEPSPEC)

_DEEPSPEC_ARCHITECTURE = "Qwen3DSparkModel"  # also DFlash, with the Markov and confidence heads disabled
_TARGET_TENSORS = (EMBEDDING_TENSOR, LM_HEAD_TENSOR, "verifier_lm_head.weight", "verifier_norm.weight")
_ROUNDING_TOLERANCE = 2**-7  # relative to the largest weight; covers storage as bfloat16
_QUANTISATION_TOLERANCE = 0.2  # relative to the norm; four bits leave an error of about 0.08


def load_for_export(folder: Path, target: LocalModel) -> HiddenDrafter | EagleDrafter:
    """Load a Paceline checkpoint of any drafter in float32. Raises InvalidRequest or Unsupported."""
    with as_invalid_request(folder, "drafter"):
        return checkpoint.build(checkpoint.read_config(folder), checkpoint.read_tensors(folder), target, torch.float32)


def export(
    drafter: HiddenDrafter | EagleDrafter, folder: Path, *, form: str, verifier: str, dtype: torch.dtype
) -> None:
    """Write a drafter in the format ``form``. Raises Unsupported if that format cannot represent it.

    ``verifier`` is the target's name in the exported config: a Hugging Face id, or a folder that the reader can access.
    """
    if form not in FORMATS:
        raise InvalidRequest("format", expected=" or ".join(FORMATS), got=form)
    tensors = checkpoint.checkpoint_tensors(drafter, dtype)
    if form == SPECULATORS:
        config = dataclasses.replace(drafter.config, target_model=verifier).to_json()
        if isinstance(drafter, EagleDrafter):  # speculators would leave a missing embedding uninitialised
            tensors[EMBEDDING_TENSOR] = drafter.embed_tokens.weight.to(dtype).contiguous()
        elif "d2t" in tensors:
            tensors[LM_HEAD_TENSOR] = drafter.lm_head.to(dtype).contiguous()
    elif isinstance(drafter, EagleDrafter):
        raise Unsupported("format", got=form, hint=f"{drafter.config.drafter} drafters are exported as {SPECULATORS}")
    else:
        config = _to_deepspec_config(drafter.config, dtype)
        tensors[EMBEDDING_TENSOR] = drafter.embed_tokens.to(dtype).contiguous()
        tensors[LM_HEAD_TENSOR] = drafter.lm_head.to(dtype).contiguous()
    checkpoint.write(folder, config, tensors)


def import_drafter(folder: Path, target: LocalModel) -> HiddenDrafter | EagleDrafter:
    """Load a third-party checkpoint in float32 and bind it to the target. Raises InvalidRequest or Unsupported."""
    with as_invalid_request(folder, "drafter"):
        data = checkpoint.read_config_json(folder)
        config: HiddenConfig | EagleConfig
        if convert_eagle.is_eagle3(data):
            config = convert_eagle.parse_config(data, _num_layers(target))
        else:
            config = parse_config(data)
        config = dataclasses.replace(
            config, target_model=target.model_id, target_fingerprint=fingerprint(target.folder, target.layers)
        )
        weights = TargetWeights(target.folder)
        embedding = weights.embedding()
        checkpoint.check_embedding_shape(config, embedding)
        tensors = checkpoint.read_tensors(folder)
        if isinstance(config, EagleConfig):
            tensors = convert_eagle.convert_tensors(tensors, config, weights)
            if EMBEDDING_TENSOR in tensors and _nearly_equal(tensors[EMBEDDING_TENSOR], embedding, target):
                del tensors[EMBEDDING_TENSOR]
        else:
            target_head = weights.head()[checkpoint.read_vocabulary(config, tensors).target_ids]
            if LM_HEAD_TENSOR in tensors:
                _check_head_is_frozen(tensors[LM_HEAD_TENSOR], target_head, target)
            tensors = {name: tensor for name, tensor in tensors.items() if name not in _TARGET_TENSORS}
        return checkpoint.build(config, tensors, target, torch.float32)


def parse_config(data: Mapping[str, Any]) -> HiddenConfig:
    """Parse a DSpark or DFlash config in either format. Raises Unsupported for other architectures."""
    if "speculators_model_type" in data:
        return HiddenConfig.from_json(data)
    if _DEEPSPEC_ARCHITECTURE not in (data.get("architectures") or ()):
        raise Unsupported("architectures", got=data.get("architectures"), hint=f"it must be {_DEEPSPEC_ARCHITECTURE}")
    # DeepSpec has different defaults, and numbers layers as we do.
    defaults = {"markov_rank": 0, "enable_confidence_head": False, "confidence_head_with_markov": False}
    heads = {name: data.get(name) or default for name, default in defaults.items()}
    nested = {
        "speculators_model_type": DSPARK if heads["markov_rank"] or heads["enable_confidence_head"] else DFLASH,
        "transformer_layer_config": {"max_position_embeddings": 8192, **data},
        "draft_vocab_size": data.get("vocab_size"),
        "aux_hidden_state_layer_ids": [layer_id + 1 for layer_id in get_int_list(data, "target_layer_ids")],
        "sample_from_anchor": True,
        **{name: data.get(name) for name in ("block_size", "mask_token_id", "markov_head_type")},
    }
    return HiddenConfig.from_json(nested | heads)


def _to_deepspec_config(config: HiddenConfig, dtype: torch.dtype) -> dict[str, Any]:
    if config.draft_vocab_size != config.vocab_size:
        hint = f"DeepSpec requires the full vocabulary: train with --draft-vocab {config.vocab_size}"
        raise Unsupported("draft_vocab_size", got=config.draft_vocab_size, hint=hint)
    if not config.sample_from_anchor:
        raise Unsupported("sample_from_anchor", got=False, hint="DeepSpec always samples from the anchor: train dspark")
    return {
        **config.to_json()["transformer_layer_config"],
        "architectures": [_DEEPSPEC_ARCHITECTURE],
        "dtype": str(dtype).removeprefix("torch."),
        "block_size": config.block_size,
        "mask_token_id": config.mask_token_id,
        "target_layer_ids": list(config.target_layer_ids),
        "num_anchors": 512,
        "enable_confidence_head": config.enable_confidence_head,
        "confidence_head_with_markov": config.confidence_head_with_markov,
        "markov_rank": config.markov_rank,
        "markov_head_type": "vanilla",
    }


def _num_layers(target: LocalModel) -> int:
    num_layers = target.layers or TargetWeights(target.folder).config().get("num_hidden_layers")
    if not isinstance(num_layers, int):
        raise InvalidRequest("target", expected="a config.json with num_hidden_layers", got=str(target.folder))
    return num_layers


def _check_head_is_frozen(head: Tensor, target_head: Tensor, target: LocalModel) -> None:
    """Reject a trained LM head, which the import would silently replace with the target's."""
    if head.shape != target_head.shape:
        raise InvalidRequest(LM_HEAD_TENSOR, expected=f"the shape {list(target_head.shape)}", got=list(head.shape))
    if not _nearly_equal(head, target_head, target):
        got = Described(
            f"a head that differs from the target's by {float((head.float() - target_head.float()).abs().max()):.3g}"
        )
        raise Unsupported(LM_HEAD_TENSOR, got=got, hint="train with the LM head frozen")


def _nearly_equal(weight: Tensor, reference: Tensor, target: LocalModel) -> bool:
    """``reference`` is the target's, which may be a quantised copy of the model that the drafter was trained on."""
    if weight.shape != reference.shape:
        return False
    error = weight.float() - reference
    if target.is_block_quantised:
        return float(error.norm()) <= _QUANTISATION_TOLERANCE * float(reference.norm(dtype=torch.float32))
    return float(error.abs().max()) <= _ROUNDING_TOLERANCE * float(reference.abs().max())
