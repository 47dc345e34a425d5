"""The memory of a running cluster, and how much of its verifier's is not weights."""

import math
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import torch
from paceline.engine.layers.block_formats import BlockFormat
from paceline.engine.layers.quantisation import scheme_of
from paceline.engine.loader import resolver
from paceline.engine.loader.checkpoint.weights import Weights

from bench.lib.checkout import RunningCluster

MAX_BEYOND_WEIGHTS_MB = 600
_WEIGHT_FILES = (".weights", ".safetensors", ".gguf")
_EMBEDDING, _HEAD = "embed_tokens.weight", "lm_head.weight"


@dataclass(frozen=True, slots=True)
class IdleMemory:
    """In MB of a million bytes."""

    verifier: float
    weights: float
    cluster: float  # all processes; the pages that they share count once

    @property
    def beyond_weights(self) -> float:
        return self.verifier - self.weights

    def __str__(self) -> str:
        return f"verifier {self.verifier:.0f} MB with {self.weights:.0f} MB of weights, cluster {self.cluster:.0f} MB"


def idle_memory(cluster: RunningCluster, model: str, weights: str = "") -> IdleMemory:
    """Measure a cluster with these ``--model`` and ``--weights``, just after a request has paged in its code."""
    verifier, total = resident_bytes(cluster.service_processes()["verifier"]), 0
    for process in cluster.processes():
        with suppress(psutil.NoSuchProcess):
            total += resident_bytes(process, proportional=True)
    return IdleMemory(verifier / 1e6, weight_bytes(resolver.resolve(model).folder, weights) / 1e6, total / 1e6)


def resident_bytes(process: psutil.Process, *, proportional: bool = False) -> int:
    """Mapped weights count in full, since the system may have reclaimed them or not read them yet.

    ``proportional`` divides any other page among the processes that share it.
    """
    return sum(
        region.size
        if region.path.removesuffix(" (deleted)").endswith(_WEIGHT_FILES) or "/blobs/" in region.path
        else region.swap + (region.pss if proportional else region.rss)
        for region in process.memory_maps()
    )


def weight_bytes(folder: Path, weights: str = "") -> int:
    """The size of a bfloat16 model in its served formats, without padding.

    The embedding counts only if it is also the head, since a verifier leaves a large one in its file.
    """
    stored, scheme = Weights(folder), scheme_of(weights)
    head = _HEAD if any(name.endswith(_HEAD) for name in stored.shapes) else _EMBEDDING
    total = 0
    for name, shape in stored.shapes.items():
        if name.endswith(_EMBEDDING) and head != _EMBEDDING:
            continue
        served: object = stored.matrix(name, torch.bfloat16).block_format
        if scheme and name.endswith(head):
            served = scheme.head_format
        elif scheme and len(shape) > 1:
            served = scheme.layer_format
        if isinstance(served, BlockFormat):
            total += math.prod(shape) * served.gguf_block_bytes // served.block_size
        else:
            total += math.prod(shape) * (1 if served else 2)
    return total
