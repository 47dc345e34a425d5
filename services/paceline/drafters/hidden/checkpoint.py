"""Drafter checkpoints: ``config.json`` and ``model.safetensors``, with the tensor names of vLLM's ``speculators``.

The target's embedding and LM head are not stored. They are read from the target's folder, after checking its
fingerprint. An EAGLE-3 checkpoint has its own LM head, and may have its own embedding. Large matrices can be stored as
int8 with one scale per row, and are dequantised on load.
"""

import json
from collections.abc import Collection
from pathlib import Path
from typing import Any, overload

import torch
from safetensors.torch import save_file
from torch import Tensor, nn

from paceline.common.files.atomic import replacing
from paceline.common.types.errors import Described, InvalidRequest, Unsupported
from paceline.drafters.hidden import legacy_demo
from paceline.drafters.hidden.base_config import BaseDrafterConfig, paceline_block
from paceline.drafters.hidden.config import HiddenConfig
from paceline.drafters.hidden.eagle.config import EAGLE3, EagleConfig
from paceline.drafters.hidden.eagle.network import EagleDrafter
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.drafters.hidden.target_weights import EMBEDDING_TENSOR, TargetWeights
from paceline.drafters.hidden.vocabulary import DraftVocabulary
from paceline.engine.loader.checkpoint import model_files
from paceline.engine.loader.checkpoint.model_files import CONFIG, pickled_files
from paceline.engine.loader.checkpoint.weights import Weights, as_invalid_request, load_pickled
from paceline.engine.loader.identity import fingerprint, is_same_model
from paceline.engine.loader.resolver import LocalModel

WEIGHTS = "model.safetensors"
PROJECTION = ("fc.weight", "hidden_norm.weight")  # the tensors of a block drafter that run on verifiers
_SCALE_SUFFIX = ".int8_scale"  # float32 [rows], for an int8 matrix [rows, columns]
_MIN_QUANTISED_ELEMENTS = 1 << 16  # smaller tensors save too little


def read_config(folder: Path) -> HiddenConfig | EagleConfig:
    """Raises InvalidRequest or Unsupported."""
    data = read_config_json(folder)
    paceline_block(data)  # Check the version first: a newer format may have other drafter types and fields.
    is_eagle = data.get("speculators_model_type") == EAGLE3
    return EagleConfig.from_json(data) if is_eagle else HiddenConfig.from_json(data)


def read_config_json(folder: Path) -> dict[str, Any]:
    if not (folder / CONFIG).is_file():
        raise InvalidRequest("drafter", expected=f"a folder with {CONFIG} and {WEIGHTS}", got=str(folder))
    return model_files.read_json(folder / CONFIG)


def read_tensors(folder: Path, names: Collection[str] | None = None) -> dict[str, Tensor]:
    """Read a folder's tensors, dequantising int8 to float32. ``names`` limits which safetensors entries are read.

    Raises InvalidRequest for missing or corrupt files, and for duplicate tensors.
    """
    if pickled := pickled_files(folder):
        stored = {name: tensor for _, tensors in load_pickled(pickled) for name, tensor in tensors.items()}
    else:
        weights = Weights(folder, quantised=True)
        selected = [name for name in weights.shapes if names is None or name.removesuffix(_SCALE_SUFFIX) in names]
        stored = {name: weights.tensor(name) for name in selected}
    for name in [name for name, tensor in stored.items() if tensor.dtype == torch.int8]:
        if name + _SCALE_SUFFIX in stored:
            stored[name] = stored[name].float() * stored.pop(name + _SCALE_SUFFIX)[:, None]
    return stored


def load(folder: Path, target: LocalModel, *, dtype: torch.dtype = torch.bfloat16) -> HiddenDrafter:
    """Load a DSpark or DFlash drafter. Raises InvalidRequest or Unsupported."""
    with as_invalid_request(folder, "drafter"):
        config = read_config(folder)
        if not isinstance(config, HiddenConfig):
            raise Unsupported("speculators_model_type", got=config.drafter, hint="use a dspark or dflash drafter")
        return build(config, read_tensors(folder), target, dtype=dtype)


@overload
def build(
    config: HiddenConfig, tensors: dict[str, Tensor], target: LocalModel, dtype: torch.dtype
) -> HiddenDrafter: ...
@overload
def build(config: EagleConfig, tensors: dict[str, Tensor], target: LocalModel, dtype: torch.dtype) -> EagleDrafter: ...
def build(
    config: HiddenConfig | EagleConfig, tensors: dict[str, Tensor], target: LocalModel, dtype: torch.dtype
) -> HiddenDrafter | EagleDrafter:
    """Build a frozen drafter on the CPU, in eval mode.

    Raises InvalidRequest if it was trained for another target, or if the tensors do not match the config.
    """
    _check_fingerprint(config, target)
    weights = TargetWeights(target.folder)
    embedding = weights.embedding().to(dtype)
    check_embedding_shape(config, embedding)
    if isinstance(config, HiddenConfig) and config.num_hidden_layers > len(tensors):  # a huge count would hang
        expected = f"at most {len(tensors)}, the number of tensors"
        raise InvalidRequest("num_hidden_layers", expected=expected, got=config.num_hidden_layers)
    vocabulary = read_vocabulary(config, tensors)
    drafter: HiddenDrafter | EagleDrafter
    if isinstance(config, EagleConfig):
        with torch.device("meta"):  # the checkpoint provides the weights
            drafter = EagleDrafter(config, vocabulary, embedding, own_embedding=EMBEDDING_TENSOR in tensors)
    else:
        head = weights.head().to(dtype)
        with torch.device("meta"):
            drafter = HiddenDrafter(config, vocabulary, embedding, head)
    _load_weights(drafter, tensors, dtype)
    return drafter.eval().requires_grad_(False)


def check_embedding_shape(config: BaseDrafterConfig, embedding: Tensor) -> None:
    if embedding.shape != (config.vocab_size, config.hidden_size):
        expected = f"the target's [vocab_size, hidden_size] {list(embedding.shape)}"
        raise InvalidRequest("drafter", expected=expected, got=[config.vocab_size, config.hidden_size])


def read_vocabulary(config: BaseDrafterConfig, tensors: dict[str, Tensor]) -> DraftVocabulary:
    if "d2t" in tensors:
        if tensors["d2t"].shape != (config.draft_vocab_size,):
            expected = f"the shape {[config.draft_vocab_size]}"
            raise InvalidRequest("d2t", expected=expected, got=list(tensors["d2t"].shape))
        return DraftVocabulary.from_d2t(tensors["d2t"], config.vocab_size)
    if config.draft_vocab_size != config.vocab_size:
        raise InvalidRequest("d2t", expected=f"a map of {config.draft_vocab_size} draft tokens", got=None)
    return DraftVocabulary.full(config.vocab_size)


def _check_fingerprint(config: BaseDrafterConfig, target: LocalModel) -> None:
    if not config.target_fingerprint:
        return
    if not is_same_model(target, config.target_fingerprint):
        actual = fingerprint(target.folder, target.layers)
        raise InvalidRequest(
            "drafter",
            expected=f"a drafter of {target.model_id} with weights fingerprint {actual[:12]}",
            got=Described(
                f"one trained on other weights ({config.target_model or 'unnamed target'}, "
                f"fingerprint {config.target_fingerprint[:12]})"
            ),
            hint=legacy_demo.hint(config.target_model, config.target_fingerprint, target)
            or "a drafter only works with the exact target weights that it was trained on",
        )


def _load_weights(drafter: nn.Module, tensors: dict[str, Tensor], dtype: torch.dtype) -> None:
    expected = drafter.state_dict()
    weights = {name: tensor for name, tensor in tensors.items() if name not in ("d2t", "t2d")}
    for name in sorted(expected.keys() ^ weights.keys()):
        if name in weights:
            raise InvalidRequest(WEIGHTS, expected=f"only the tensors that {CONFIG} describes", got=name)
        raise InvalidRequest(WEIGHTS, expected=f"a tensor named {name}", got=None)
    for name, tensor in weights.items():
        field = f"{WEIGHTS}: {name}"
        if expected[name].shape != tensor.shape:
            raise InvalidRequest(field, expected=f"the shape {list(expected[name].shape)}", got=list(tensor.shape))
        if not tensor.is_floating_point():
            raise InvalidRequest(field, expected="floating point numbers", got=str(tensor.dtype))
    drafter.load_state_dict({name: tensor.to(dtype, copy=True) for name, tensor in weights.items()}, assign=True)


def save(
    folder: Path,
    drafter: HiddenDrafter | EagleDrafter,
    *,
    dtype: torch.dtype = torch.bfloat16,
    int8: bool = False,
    exact: Collection[str] = (),
) -> None:
    """Write a checkpoint in ``dtype``. With ``int8``, large matrices take half the space of bfloat16.

    The tensors named in ``exact`` are not rounded.
    """
    tensors = checkpoint_tensors(drafter, dtype)
    for name, tensor in drafter.state_dict().items():
        if name in exact:
            tensors[name] = tensor.contiguous()
        elif int8 and tensor.dim() == 2 and tensor.numel() >= _MIN_QUANTISED_ELEMENTS:
            matrix = tensor.float()
            scale = matrix.abs().amax(1).clamp_min(1e-12) / 127
            tensors[name] = (matrix / scale[:, None]).round().to(torch.int8).contiguous()
            tensors[name + _SCALE_SUFFIX] = scale
    write(folder, drafter.config.to_json(), tensors)


def checkpoint_tensors(drafter: HiddenDrafter | EagleDrafter, dtype: torch.dtype) -> dict[str, Tensor]:
    """Return the weights, plus the vocabulary maps if the draft vocabulary is reduced."""
    tensors = {name: tensor.to(dtype).contiguous() for name, tensor in drafter.state_dict().items()}
    if drafter.config.draft_vocab_size != drafter.config.vocab_size:
        tensors |= {"d2t": drafter.vocabulary.d2t(), "t2d": drafter.vocabulary.t2d()}
    return tensors


def write(folder: Path, config: dict[str, object], tensors: dict[str, Tensor]) -> None:
    """Write ``config.json`` and ``model.safetensors``, each atomically."""
    folder.mkdir(parents=True, exist_ok=True)
    # The config takes its place first, because it is what shows that the weights are Paceline's.
    with replacing(folder / WEIGHTS) as staged_weights, replacing(folder / CONFIG) as staged_config:
        save_file(tensors, staged_weights, metadata={"format": "pt"})
        staged_config.write_text(json.dumps(config, indent=2) + "\n")
