"""From a drafter's folder to what its two halves need: the target its projector, the draft worker its network."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor

from paceline.drafters.hidden import checkpoint
from paceline.drafters.hidden.backend import DrafterBackend
from paceline.drafters.hidden.config import HiddenConfig
from paceline.drafters.hidden.drafter import ContextDrafter, ServedNetwork
from paceline.drafters.hidden.eagle.backend import EagleBackend
from paceline.drafters.hidden.eagle.checkpoint import build as build_eagle
from paceline.drafters.hidden.eagle.config import EagleConfig
from paceline.drafters.hidden.eagle.network import EagleDrafter
from paceline.drafters.hidden.eagle.products import put_on_kernels
from paceline.drafters.hidden.native_backend import NativeBackend, kernels_for
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.drafters.hidden.torch_backend import TorchBackend
from paceline.drafters.shaping import DraftShaping
from paceline.engine.backends.cpu.draw import NativeDraw
from paceline.engine.backends.cpu.native import Kernels
from paceline.engine.grammar import grammars_of
from paceline.engine.layers.projection import Projector
from paceline.engine.loader.model_files import GENERATION
from paceline.engine.loader.models import LocalModel
from paceline.engine.loader.tokenizer import tokenizer_files
from paceline.engine.loader.weights import refusing
from paceline.types.errors import InvalidRequest

CPU = torch.device("cpu")
_MATRIX, _NORM = "fc.weight", "hidden_norm.weight"


@dataclass(frozen=True, slots=True)
class LoadedDrafter:
    """A drafter that is warm, and what fits it."""

    drafter: ContextDrafter
    tokenizer_files: dict[str, bytes]  # of the target
    kernels: str  # it runs on: native or torch


def read_projector(folder: Path) -> Projector:
    """The projector of a drafter's folder: all the target needs of it. Raises InvalidRequest or Unsupported."""
    with refusing(folder, "drafter"):
        config = checkpoint.read_config(folder)
        return _projector(config, checkpoint.read_tensors(folder, _shapes(config)))


def load_drafter(
    folder: Path,
    target: LocalModel,
    *,
    tokens: int,
    dtype: torch.dtype = torch.bfloat16,
    device: torch.device = CPU,
    int8: bool = False,
) -> LoadedDrafter:
    """A drafter for a target, on the best kernels there are.

    Args:
        tokens: context positions held for all sessions together.
        int8: quantise a block drafter's weights where the CPU kernels run it.

    Raises InvalidRequest if it was trained for another target or its folder is broken, Unsupported for a variant that
    is not served, Unavailable if the target's tokenizer cannot be read.
    """
    with refusing(folder, "drafter"):
        config, tensors = checkpoint.read_config(folder), checkpoint.read_tensors(folder)
        network, backend, kernels = _network(config, tensors, target, tokens, dtype=dtype, device=device, int8=int8)
    files = tokenizer_files(target.folder)
    vocab_size = config.vocab_size
    eos = [token for token in json.loads(files[GENERATION])["eos_token_id"] if token < vocab_size]
    grammars = grammars_of(files, eos=eos, vocab_size=vocab_size)
    served = ServedNetwork(
        network,
        backend,
        projector=_projector(config, tensors).fingerprint,
        model_id=folder.resolve().name,
        fast=None if kernels is None else NativeDraw(kernels),
    )
    shaping = DraftShaping(vocab_size=vocab_size, eos=eos, grammars=grammars)
    return LoadedDrafter(ContextDrafter(served, shaping), files, "torch" if kernels is None else "native")


def _network(
    config: HiddenConfig | EagleConfig,
    tensors: dict[str, Tensor],
    target: LocalModel,
    tokens: int,
    *,
    dtype: torch.dtype,
    device: torch.device,
    int8: bool,
) -> tuple[HiddenDrafter | EagleDrafter, DrafterBackend, Kernels | None]:
    if isinstance(config, EagleConfig):
        eagle = build_eagle(config, tensors, target, dtype=dtype).to(device)
        products = put_on_kernels(eagle)
        return eagle, EagleBackend(eagle, tokens), products
    network = checkpoint.build(config, tensors, target, dtype=dtype).to(device)
    kernels = kernels_for(network)
    if kernels is None:
        return network, TorchBackend(network, tokens), None
    return network, NativeBackend(network, kernels, tokens, int8=int8), kernels


def _shapes(config: HiddenConfig | EagleConfig) -> dict[str, list[int]]:
    """Of a projector's tensors: its matrix, then its norms."""
    width, count = config.hidden_size, len(config.target_layer_ids)
    matrix = {_MATRIX: [width, count * width]}
    if not isinstance(config, EagleConfig):
        return matrix | {_NORM: [width]}
    if config.norm_before_fc:
        return matrix | {"input_norm.weight": [count * width]}
    return matrix | {f"fc_norm.{place}.weight": [width] for place in range(count if config.fc_norm else 0)}


def _projector(config: HiddenConfig | EagleConfig, tensors: Mapping[str, Tensor]) -> Projector:
    shapes = _shapes(config)
    for name, shape in shapes.items():
        found = list(tensors[name].shape) if name in tensors else None
        if found != shape:
            raise InvalidRequest(f"{checkpoint.WEIGHTS}: {name}", expected=str(shape), got=found)
    matrix, *norms = [tensors[name].float() for name in shapes]
    before = isinstance(config, EagleConfig)
    return Projector(
        fingerprint=_fingerprint(config, matrix, *norms),
        layers=config.target_layer_ids,
        weight=matrix,
        norm=None if before else norms[0],
        eps=config.rms_norm_eps,
        target=config.target_fingerprint,
        input_norms=tuple(norms) if before else (),
    )


def _fingerprint(config: HiddenConfig | EagleConfig, *tensors: Tensor) -> str:
    """Of all that features depend on beside the target's own states: equal ones may be mixed."""
    what: tuple[object, ...] = (config.target_layer_ids, config.rms_norm_eps, config.target_fingerprint)
    if isinstance(config, EagleConfig):
        what += (config.norm_before_fc, config.fc_norm)
    digest = hashlib.sha256(repr(what).encode())
    for tensor in tensors:
        digest.update(tensor.contiguous().view(torch.uint8).numpy().tobytes())
    return digest.hexdigest()[:16]
