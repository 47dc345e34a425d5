"""Writes sized pods as the Helm chart's values."""

import math
import os
import textwrap
from typing import Any

import yaml

from paceline.common.config.verifier import PINNED_BYTES_PER_S
from paceline.engine.loader import names
from paceline.local.pods.sizing import GIB, PodSize, Sizing

_DEVICE = "nvidia.com/gpu"
_DEFAULT_CLAIM = "models"
_SCRATCH_BYTES = 2 * GIB  # logs and merged adapters
_COMPILED_BYTES = 4 * GIB  # vLLM's kernels and graphs
_STARTUP_S = 1800  # the chart's default
_LOAD_BYTES_PER_S = 100 << 20  # to hash and load weights from a network volume
_MAX_REPLICAS = 8  # the chart's default
_COMMENT_WIDTH = 120


def write_values(model: str, sizing: Sizing, requests: int, claim: str) -> str:
    """Return a values file for ``requests`` concurrent requests, with its reasons as comments."""
    notes = ["Written by `paceline plan`. All sizes are estimates.", *sizing.notes]
    name = names.parse(model)
    if name.local_path is not None:
        source = os.path.abspath(name.local_path)
        destination = f"/models/{os.path.basename(source)}"
        model = destination + name.suffix
        claim = claim or _DEFAULT_CLAIM
        notes.append(f"Pods cannot read local files, so copy {source} and any other shards to {destination}.")
    else:
        notes.append("If the model is gated, also set pool.models.tokenSecret.")
    pool: dict[str, Any] = {"model": model, "draftModel": sizing.draft_model}
    if claim:
        pool["models"] = {"claim": claim}
        notes.append(f"The claim `{claim}`, which pods mount at /models, needs {_gib(_claim_bytes(sizing))}.")
    verifier = _pool(sizing.verifier, requests, has_claim=bool(claim))
    draft = _pool(sizing.draft, requests, has_claim=bool(claim))
    verifiers, drafts = verifier["scaling"]["replicas"], draft["scaling"]["replicas"]
    if gpus := verifiers * sizing.verifier.gpus + drafts * sizing.draft.gpus:
        notes.append(f"GPUs in all: {gpus}. If the cluster has several kinds, add a nodeSelector.")
        notes.append("A rollout stops a pod before it starts the next. With GPUs to spare, remove `strategy`.")
    pinning_s = sizing.verifier.memory_bytes // PINNED_BYTES_PER_S if sizing.verifier.gpus else 0  # as the chart adds
    router = {"waitForWorkersSeconds": verifiers * (verifier["startupSeconds"] + pinning_s)}
    values = {"pool": pool, "verifiers": {"main": verifier}, "drafts": {"main": draft}, "router": router}
    if sizing.redis_bytes:
        values["redis"] = {"memoryMib": sizing.redis_bytes // GIB * 1024}
    return "".join(map(_comment, notes)) + yaml.safe_dump(values, sort_keys=False)


def _pool(pod: PodSize, requests: int, *, has_claim: bool) -> dict[str, Any]:
    replicas = math.ceil(requests / pod.sessions)
    memory = _gib(pod.memory_bytes)
    disk = _gib(_SCRATCH_BYTES + (0 if has_claim else _file_bytes(pod)))
    planned = {"max": max(_MAX_REPLICAS, 2 * replicas), "sessions": pod.sessions}  # these yield to `pool.scaling`
    values: dict[str, Any] = {
        "resources": {
            "requests": {"cpu": str(pod.cpus), "memory": memory, "ephemeral-storage": disk},
            "limits": {"memory": memory},
        },
        "scaling": {"replicas": replicas, "planned": planned},
        "startupSeconds": _STARTUP_S + pod.disk_bytes // _LOAD_BYTES_PER_S,
    }
    if pod.gpus:
        values["device"] = _DEVICE
        values["tolerations"] = [{"key": _DEVICE, "operator": "Exists"}]
        values["strategy"] = {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}
    if pod.engine:
        values["config"] = {"engine": {key: value for key, value in pod.engine.items() if value}}
    return values


def _file_bytes(pod: PodSize) -> int:
    return pod.disk_bytes + (_COMPILED_BYTES if pod.gpus else 0)


def _claim_bytes(sizing: Sizing) -> int:
    """On a claim, pods on CPUs also keep a packed copy of their weights."""
    return _SCRATCH_BYTES + sum(_file_bytes(pod) * (1 if pod.gpus else 2) for pod in (sizing.verifier, sizing.draft))


def _gib(num_bytes: int) -> str:
    return f"{math.ceil(num_bytes / GIB)}Gi"


def _comment(note: str) -> str:
    text = "".join(character if character.isprintable() else "?" for character in note)
    lines = textwrap.wrap(text, _COMMENT_WIDTH, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)
    return "".join(f"# {line}\n" for line in lines)
