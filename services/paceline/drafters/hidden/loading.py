"""Loads the two halves of a hidden-state drafter: the projector for the verifier, the network for the draft worker."""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor

from paceline.common.types.errors import InvalidRequest
from paceline.drafters.hidden import checkpoint
from paceline.drafters.hidden.backend import DrafterBackend
from paceline.drafters.hidden.config import HiddenConfig
from paceline.drafters.hidden.drafter import ContextDrafter, ServedNetwork
from paceline.drafters.hidden.eagle.backend import EagleBackend
from paceline.drafters.hidden.eagle.config import EagleConfig
from paceline.drafters.hidden.eagle.kernels import use_kernels
from paceline.drafters.hidden.eagle.network import EagleDrafter
from paceline.drafters.hidden.eagle.paged_backend import PagedEagleBackend
from paceline.drafters.hidden.fused_pass import MAX_BLOCKS
from paceline.drafters.hidden.mtp import config as mtp_config
from paceline.drafters.hidden.mtp import projector as mtp_projector
from paceline.drafters.hidden.native_backend import NativeBackend, kernels_for
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.drafters.hidden.paged_backend import PagedBackend
from paceline.drafters.hidden.shared_tensors import share_target_tensors
from paceline.drafters.hidden.step_sampler import StepSampler
from paceline.drafters.hidden.torch_backend import TorchBlockBackend
from paceline.drafters.logits_processing import DraftProcessors
from paceline.engine.backends.registry import BackendChoice
from paceline.engine.grammar import Grammars, make_grammars
from paceline.engine.graphs import Capture
from paceline.engine.layers.projection import Projector
from paceline.engine.loader.checkpoint.model_files import GENERATION
from paceline.engine.loader.checkpoint.weights import as_invalid_request
from paceline.engine.loader.resolver import LocalModel
from paceline.engine.loader.tokenizer import tokenizer_files


@dataclass(frozen=True, slots=True)
class LoadedDrafter:
    drafter: ContextDrafter
    tokenizer_files: dict[str, bytes]  # of the target
    backend: str  # for logs
    grammars: Grammars


def read_projector(folder: Path) -> Projector:
    """Read only a checkpoint's projector. Raises InvalidRequest or Unsupported."""
    with as_invalid_request(folder, "drafter"):
        if mtp_config.has_head(folder):
            return mtp_projector.read_projector(folder)
        config = checkpoint.read_config(folder)
        return _projector(config, checkpoint.read_tensors(folder, _shapes(config)))


def load_drafter(
    folder: Path,
    target: LocalModel,
    choice: BackendChoice,
    *,
    tokens: int,
    dtype: torch.dtype = torch.bfloat16,
    int8: bool = False,
    capture: Capture | None = None,
) -> LoadedDrafter:
    """Load a drafter for ``target``, and warm it up.

    Args:
        tokens: the context capacity for all sessions together.
        int8: quantise a block drafter's weights if the backend has kernels for it.
        capture: records CUDA graphs on a GPU. Without it, the drafter runs eagerly.

    Raises:
        InvalidRequest: the checkpoint is damaged, or was trained for another target.
        Unsupported: this kind of drafter is not implemented.
        Unavailable: the target's tokenizer cannot be read.
    """
    with as_invalid_request(folder, "drafter"):
        config, tensors = checkpoint.read_config(folder), checkpoint.read_tensors(folder)
        network = checkpoint.build(config, tensors, target, dtype=dtype)
        if isinstance(network, HiddenDrafter):
            share_target_tensors(network, target.folder, choice.device)
        network.to(choice.device)
        backend: DrafterBackend
        if isinstance(network, EagleDrafter):
            head = use_kernels(network, choice.backend)
            has_kernels = head is not None
            backend = EagleBackend(network, tokens, head)
        else:
            kernels = kernels_for(network, choice.backend)
            has_kernels = kernels is not None
            backend = (
                NativeBackend(network, kernels, tokens, int8=int8) if kernels else TorchBlockBackend(network, tokens)
            )
        step_sampler = None
        if choice.device.type != "cpu" and not isinstance(backend, NativeBackend):
            backend, step_sampler = serve_on_gpu(network, tokens, capture)
    served = ServedNetwork(
        network,
        backend,
        projector=_projector(config, tensors).fingerprint,
        model_id=folder.resolve().name,
        fast=choice.backend.sampler if has_kernels else None,
        step_sampler=step_sampler,
        is_stepwise=isinstance(backend, EagleBackend),
    )
    description = str(choice) if has_kernels or choice.fallback else "torch (no kernels for the drafter's dimensions)"
    return serve(served, target.folder, description)


def serve(served: ServedNetwork, target: Path, description: str) -> LoadedDrafter:
    """Add session handling, with the tokenizer of the target's folder, and warm the drafter up."""
    files, vocab_size = tokenizer_files(target), served.network.config.vocab_size
    eos = [token for token in json.loads(files[GENERATION])["eos_token_id"] if token < vocab_size]
    grammars = make_grammars(files, eos=eos, vocab_size=vocab_size)
    processors = DraftProcessors(vocab_size=vocab_size, eos=eos, grammars=grammars)
    return LoadedDrafter(ContextDrafter(served, processors), files, description, grammars)


def serve_on_gpu(
    network: HiddenDrafter | EagleDrafter, tokens: int, capture: Capture | None, max_sessions: int = MAX_BLOCKS
) -> tuple[DrafterBackend, StepSampler]:
    """Return a backend and a sampler with fixed shapes, captured for passes of up to ``max_sessions``."""
    backend = PagedEagleBackend(network, tokens) if isinstance(network, EagleDrafter) else PagedBackend(network, tokens)
    sampler = StepSampler(network.target_ids, network.config.vocab_size)
    if capture is not None:
        backend.capture(capture, max_sessions)
        sampler.capture(capture, max_sessions, network.dtype)
    return backend, sampler


def _shapes(config: HiddenConfig | EagleConfig) -> dict[str, list[int]]:
    """Return the shapes of a projector's tensors: its matrix, then its norms."""
    width, count = config.hidden_size, len(config.target_layer_ids)
    matrix = {"fc.weight": [width, count * width]}
    if not isinstance(config, EagleConfig):
        return matrix | {"hidden_norm.weight": [width]}
    if config.norm_before_fc:
        return matrix | {"input_norm.weight": [count * width]}
    return matrix | {f"fc_norm.{index}.weight": [width] for index in range(count if config.fc_norm else 0)}


def _projector(config: HiddenConfig | EagleConfig, tensors: Mapping[str, Tensor]) -> Projector:
    shapes = _shapes(config)
    for name, shape in shapes.items():
        found = list(tensors[name].shape) if name in tensors else None
        if found != shape:
            raise InvalidRequest(f"{checkpoint.WEIGHTS}: {name}", expected=f"the shape {shape}", got=found)
    matrix, *norms = [tensors[name].float() for name in shapes]
    norms_inputs = isinstance(config, EagleConfig)
    return Projector(
        fingerprint=_fingerprint(config, matrix, *norms),
        layers=config.target_layer_ids,
        weight=matrix,
        norm=None if norms_inputs else norms[0],
        eps=config.rms_norm_eps,
        target=config.target_fingerprint,
        input_norms=tuple(norms) if norms_inputs else (),
    )


def _fingerprint(config: HiddenConfig | EagleConfig, *tensors: Tensor) -> str:
    """Hash everything but the target's hidden states that the features depend on."""
    settings: tuple[object, ...] = (config.target_layer_ids, config.rms_norm_eps, config.target_fingerprint)
    if isinstance(config, EagleConfig):
        settings += (config.norm_before_fc, config.fc_norm)
    digest = hashlib.sha256(repr(settings).encode())
    for tensor in tensors:
        digest.update(tensor.contiguous().view(torch.uint8).numpy().tobytes())
    return digest.hexdigest()[:16]
