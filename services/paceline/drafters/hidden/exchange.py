"""Drafters to and from the folders of others: vLLM's ``speculators``, and DeepSpec's.

Ours has the names of ``speculators`` but leaves out what is the target's; there the head's rows of a reduced
vocabulary are part of the checkpoint. DeepSpec's is a flat Qwen3 config over the same tensor names; it has the whole
vocabulary, embedding and head included. EAGLE-3's are read by ``eagle.foreign``.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from paceline.drafters.hidden import checkpoint
from paceline.drafters.hidden.config import DFLASH, DSPARK, HiddenConfig, integers
from paceline.drafters.hidden.eagle import foreign
from paceline.drafters.hidden.eagle.checkpoint import EMBEDDING
from paceline.drafters.hidden.eagle.checkpoint import load as load_eagle
from paceline.drafters.hidden.eagle.config import EagleConfig
from paceline.drafters.hidden.eagle.network import EagleDrafter
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.drafters.hidden.target_weights import TargetWeights
from paceline.engine.loader.models import LocalModel
from paceline.engine.loader.weights import refusing
from paceline.engine.numerics import fingerprint
from paceline.types.errors import InvalidRequest, Unsupported

SPECULATORS = "speculators"
DEEPSPEC = "deepspec"
FORMATS = (SPECULATORS, DEEPSPEC)

_DEEPSPEC = "Qwen3DSparkModel"  # DFlash as well: without its heads
_OF_TARGET = ("embed_tokens.weight", "lm_head.weight", "verifier_lm_head.weight", "verifier_norm.weight")


def export(
    drafter: HiddenDrafter | EagleDrafter, folder: Path, *, form: str, verifier: str, dtype: torch.dtype
) -> None:
    """Write a drafter as others read it.

    Args:
        form: speculators or deepspec.
        verifier: what the reader shall call the target: a Hugging Face id, or a folder it can see.

    Raises InvalidRequest for a form there is not, Unsupported for what DeepSpec's cannot hold.
    """
    tensors = {name: tensor.detach().to(dtype).contiguous() for name, tensor in drafter.state_dict().items()}
    config = dataclasses.replace(drafter.config, target_model=verifier)
    if form == SPECULATORS:
        if isinstance(drafter, EagleDrafter):  # where speculators takes an embedding for the drafter's own
            tensors[EMBEDDING] = drafter.embed_tokens.weight.to(dtype).contiguous()
        if config.draft_vocab_size != config.vocab_size:
            tensors["d2t"] = drafter.vocabulary.offsets()
            tensors["t2d"] = drafter.vocabulary.membership()
            if isinstance(drafter, HiddenDrafter):  # whose head is the target's
                tensors["lm_head.weight"] = drafter.lm_head.to(dtype).contiguous()
        checkpoint.write(folder, config.to_json(), tensors)
    elif form == DEEPSPEC:
        if not isinstance(drafter, HiddenDrafter) or not isinstance(config, HiddenConfig):
            raise Unsupported("format", got=form, hint=f"{config.drafter} drafters are exported as {SPECULATORS}")
        if config.draft_vocab_size != config.vocab_size:
            hint = f"DeepSpec's folders have the whole vocabulary: train with --draft-vocab {config.vocab_size}"
            raise Unsupported("draft_vocab_size", got=config.draft_vocab_size, hint=hint)
        if not config.sample_from_anchor:
            raise Unsupported("sample_from_anchor", got=False, hint="DeepSpec's anchors predict: train dspark")
        tensors["embed_tokens.weight"] = drafter.embed_tokens.to(dtype).contiguous()
        tensors["lm_head.weight"] = drafter.lm_head.to(dtype).contiguous()
        checkpoint.write(folder, _deepspec_json(config, str(dtype).removeprefix("torch.")), tensors)
    else:
        raise InvalidRequest("format", expected=" or ".join(FORMATS), got=form)


def loaded(folder: Path, target: LocalModel) -> HiddenDrafter | EagleDrafter:
    """A drafter out of a folder of ours, in float32. Raises what ``checkpoint.load`` raises."""
    if isinstance(checkpoint.read_config(folder), EagleConfig):
        return load_eagle(folder, target, dtype=torch.float32)
    return checkpoint.load(folder, target, dtype=torch.float32)


def imported(folder: Path, target: LocalModel) -> HiddenDrafter | EagleDrafter:
    """A drafter out of another's folder, for this target, in float32.

    Raises InvalidRequest for a folder that is no drafter or does not fit the target, Unsupported for one that cannot be
    served.
    """
    with refusing(folder, "drafter"):
        data = checkpoint.read_json(folder)
        if foreign.recognised(data):
            return foreign.imported(folder, data, target)
        return _imported(folder, config_of(data), target)


def _imported(folder: Path, config: HiddenConfig, target: LocalModel) -> HiddenDrafter:
    weights = TargetWeights(target.folder)
    embedding, head = weights.embedding(), weights.head()
    checkpoint.require_shape(config, embedding)
    tensors = checkpoint.read_tensors(folder)
    config = dataclasses.replace(
        config, target_model=target.model_id, target_fingerprint=fingerprint(target.folder, target.layers)
    )
    vocabulary = checkpoint.vocabulary_of(config, tensors)
    _check_head(tensors.get("lm_head.weight"), head[vocabulary.target_ids])
    own = {name: tensor for name, tensor in tensors.items() if name not in _OF_TARGET}
    return checkpoint.filled(config, own, embedding, head, dtype=torch.float32)


def config_of(data: Mapping[str, Any]) -> HiddenConfig:
    """What a ``config.json`` of ours, of ``speculators`` or of DeepSpec says of a dspark or dflash drafter.

    Raises Unsupported for another architecture.
    """
    if "speculators_model_type" in data:
        return HiddenConfig.from_json(data)
    if _DEEPSPEC not in (data.get("architectures") or ()):
        raise Unsupported("architectures", got=data.get("architectures"), hint=f"only {_DEEPSPEC} is served")
    return _from_deepspec(data)


def _from_deepspec(data: Mapping[str, Any]) -> HiddenConfig:
    """A flat config, put in the form of ``speculators``. DeepSpec has other defaults, and counts layers."""
    defaults = {"markov_rank": 0, "enable_confidence_head": False, "confidence_head_with_markov": False}
    heads = {name: data.get(name) or default for name, default in defaults.items()}
    return HiddenConfig.from_json({
        "speculators_model_type": DSPARK if heads["markov_rank"] or heads["enable_confidence_head"] else DFLASH,
        "transformer_layer_config": {"max_position_embeddings": 8192, **data},
        "draft_vocab_size": data.get("vocab_size"),
        "aux_hidden_state_layer_ids": [layer + 1 for layer in integers(data, "target_layer_ids")],
        "sample_from_anchor": True,
        **{name: data.get(name) for name in ("block_size", "mask_token_id", "markov_head_type")},
        **heads,
    })  # fmt: skip


def _deepspec_json(config: HiddenConfig, dtype: str) -> dict[str, Any]:
    layer = config.to_json()["transformer_layer_config"]
    return {
        **layer,
        "architectures": [_DEEPSPEC],
        "dtype": dtype,
        "block_size": config.block_size,
        "mask_token_id": config.mask_token_id,
        "target_layer_ids": list(config.target_layer_ids),
        "num_anchors": 512,
        "enable_confidence_head": config.enable_confidence_head,
        "confidence_head_with_markov": config.confidence_head_with_markov,
        "markov_rank": config.markov_rank,
        "markov_head_type": "vanilla",
    }


def _check_head(found: Tensor | None, own: Tensor) -> None:
    """A checkpoint's head is the target's own, up to rounding; another was trained, and would be lost."""
    if found is None:
        return
    if found.shape != own.shape:
        raise InvalidRequest("lm_head.weight", expected=str(list(own.shape)), got=list(found.shape))
    off = float((found.float() - own.float()).abs().max())
    if off > 2**-7 * float(own.float().abs().max()):
        raise Unsupported(
            "lm_head.weight", got=f"a head that differs from the target's by {off:.3g}", hint="train with it frozen"
        )
