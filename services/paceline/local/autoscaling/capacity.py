"""Finds the largest pools that this machine can hold.

Memory, cores and GPUs are divided once, as if all those workers ran, since a running worker cannot give any back.
"""

from dataclasses import replace

from paceline.common.runtime.machine.cores import usable_cores
from paceline.common.runtime.programs.command import Progress
from paceline.common.types.errors import InvalidRequest
from paceline.drafters.selection import draft_weights
from paceline.engine.kv_cache.host_memory import available_bytes
from paceline.engine.loader.footprint import Footprint, footprint
from paceline.engine.loader.names import is_fake
from paceline.local.memory import has_room_for_draft
from paceline.local.planner import ClusterPlanner
from paceline.local.preflight import locate_models
from paceline.local.spec import MAX_PROCESSES, ClusterSpec, Configurations

DEFAULT_CPU_VERIFIERS = 4  # each gets this share of the cores, so more would make a single one slow
DEFAULT_GPU_VERIFIERS = 8
_NOT_ON_HOST = Footprint(weights=0, kv_per_token=0, features_per_token=0, layers=0)


def with_initial_sizes(spec: ClusterSpec) -> ClusterSpec:
    """Bring the numbers of workers that start with the cluster within the autoscaler's limits."""
    goals = Configurations(spec).autoscaler.goals
    if not goals.verifiers.max:
        raise InvalidRequest("autoscaler.goals.verifiers.max", expected="at least 1", got=0)
    verifiers = min(max(spec.verifiers, goals.verifiers.min), goals.verifiers.max)
    drafts = min(max(spec.drafts, goals.drafts.min), goals.drafts.max) if spec.drafts else 0
    return replace(spec, verifiers=verifiers, drafts=drafts)


def plan_largest(initial: ClusterPlanner, progress: Progress) -> ClusterPlanner:
    """Extend a prepared plan to as many workers as are wanted and fit, with the same engine and drafter. Blocks."""
    footprints = _host_footprints(initial.configurations)
    largest = initial
    for pool, wanted in _wanted_sizes(initial).items():
        for size in range(getattr(largest.spec, pool) + 1, wanted + 1):
            sizes = {"verifiers": largest.spec.verifiers, "drafts": largest.spec.drafts, pool: size}
            try:
                largest = _plan(initial, footprints, **sizes)
            except InvalidRequest as error:
                reason = error.with_hint("")
                progress(f"autoscaler: {pool} are limited to {size - 1} ({reason})")
                break
    return largest


def _wanted_sizes(initial: ClusterPlanner) -> dict[str, int]:
    spec, configs = initial.spec, initial.configurations
    goals = configs.autoscaler.goals
    engine = configs.verifier.engine
    if configs.overrides("autoscaler", "goals.verifiers.max"):
        verifiers = goals.verifiers.max
    elif configs.uses_vllm:
        verifiers = DEFAULT_GPU_VERIFIERS
    elif is_fake(engine.model):  # it sleeps instead of computing
        verifiers = DEFAULT_CPU_VERIFIERS
    else:
        has_threads = spec.threads or configs.overrides("verifier", "engine.threads")
        cores_each = engine.threads if has_threads and engine.threads else 1
        verifiers = min(DEFAULT_CPU_VERIFIERS, usable_cores() // cores_each)
    drafts = goals.drafts.max if spec.drafts and configs.overrides("autoscaler", "goals.drafts.max") else spec.drafts
    return {"verifiers": min(verifiers, MAX_PROCESSES), "drafts": min(drafts, MAX_PROCESSES)}


def _plan(initial: ClusterPlanner, footprints: dict[str, Footprint], *, verifiers: int, drafts: int) -> ClusterPlanner:
    """Raises InvalidRequest if the workers do not fit."""
    spec = replace(initial.spec, verifiers=verifiers, drafts=drafts)
    _check_devices(initial, spec)
    if not has_room_for_draft(spec, footprints["verifier"], footprints.get("draft"), available_bytes()):
        raise InvalidRequest("memory", problem="there is no room for another worker and its KV cache")
    planner = ClusterPlanner(spec)
    planner.learning = initial.learning
    planner.prepare(lambda line: None)
    if trial := initial.trial:
        planner.trial = replace(trial, requested=replace(trial.requested, verifiers=verifiers, drafts=drafts))
    return planner


def _check_devices(initial: ClusterPlanner, spec: ClusterSpec) -> None:
    """Only vLLM's verifiers get GPUs of their own. Other workers would find theirs filled by those before them."""
    configs = initial.configurations
    devices = configs.draft_devices() if spec.drafts > initial.spec.drafts else set()
    if spec.verifiers > initial.spec.verifiers and not configs.uses_vllm:
        devices.add(configs.verifier.engine.device)
    if taken := devices - {"cpu"}:
        raise InvalidRequest("device", problem=f"each worker needs its own device, but there is only {min(taken)}")


def _host_footprints(configs: Configurations) -> dict[str, Footprint]:
    models = locate_models(configs.models(), lambda line: None)
    weights = {"verifier": configs.verifier.engine.weights, "draft": draft_weights(configs.draft)}
    footprints = {"verifier": _NOT_ON_HOST}
    for service, engine in configs.engines().items():
        if engine.model in models and engine.device == "cpu" and not (service == "verifier" and configs.uses_vllm):
            footprints[service] = footprint(models[engine.model], engine.dtype, weights[service])
    return footprints
