"""Completes the settings of a vLLM verifier: its head, and what fits its GPUs."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from paceline.common.config.verifier import VerifierConfig
from paceline.common.types.capabilities import VLLM
from paceline.common.types.errors import InvalidRequest, Unavailable
from paceline.drafters.hidden.mtp.config import MTP
from paceline.engine.loader import resolver
from paceline.engine.loader.resolver import LocalModel, Progress
from paceline.local import vllm_launch
from paceline.local.checkpoint import Checkpoint
from paceline.local.context_length import check_context_length
from paceline.local.gpu.draft_chooser import VllmDraftChooser
from paceline.local.gpu.engine_choice import gguf_obstacle, require_vllm
from paceline.local.gpu.inventory import Gpu, Inventory
from paceline.local.gpu.memory import DoesNotFit
from paceline.local.gpu.plan import GpuPlan, plan_for_start, plan_gpus
from paceline.local.pods.fetchers import PodFetcher, locate_target
from paceline.local.pods.settings import PodPlan, as_settings
from paceline.local.spec import ClusterSpec, Configurations

_DRIVER_BYTES = 640 << 20  # an allowance for what the driver reserves on an idle GPU
_PLANNED_SETTINGS = {"engine", "cache", "max_sessions", "max_queue", "share_prefixes"}


def verifier_settings(
    config: VerifierConfig, plan: PodPlan, inventory: Inventory, progress: Progress
) -> dict[str, Any]:
    """Download what the verifier needs, and return its further settings by dotted key."""
    if inventory.failure:
        raise Unavailable(f"{inventory.failure}; check this node's driver")
    name = config.engine.model
    given = config.model_dump(mode="json", include=_PLANNED_SETTINGS, exclude_unset=True)
    spec = ClusterSpec(model=name, engine=VLLM, settings=tuple(as_settings("verifier", given)))
    require_vllm(Configurations(spec), inventory, progress)
    gpus = [as_idle(gpu) for gpu in inventory.gpus]
    models = locate_models(spec, progress)
    try:
        planned = plan_replica(spec, models, gpus, may_be_tight=True)
        if plan.drafter != "none":
            fetcher = PodFetcher(progress, may_download=plan.may_download(name))
            chooser = VllmDraftChooser(spec, models[name], gpus, fetcher, progress)
            choice = chooser.own_head() if plan.drafter == MTP else chooser.choose(heads=True, draft_models=False)
            if choice is None:
                expected = "a model with its own head, as drafter.kind is mtp"
                raise InvalidRequest("model", expected=expected, got=name, hint="leave drafter.kind out")
            progress(f"draft: {choice.summary}")
            chosen = choice.spec
            if choice.on_trial and plan.drafter != MTP:
                chosen = chosen.with_settings("verifier.engine.vllm.head=optional")
            planned = plan_replica(chosen, {**models, **choice.fetched}, gpus, may_be_tight=True)
    except DoesNotFit as error:
        hint = f"`paceline plan {name} --gpu CARD` writes values with enough GPUs"
        raise DoesNotFit(error.usage, error.context, hint) from None
    for note in planned.notes:
        progress(note)
    for model in models.values():
        resolver.expanded(resolver.fetch_weights(model, progress), progress)
    return {"engine.vllm": vllm_settings(planned)}


def as_idle(gpu: Gpu) -> Gpu:
    """Return the GPU with all its memory free, except what the driver reserves.

    The real free memory varies between starts, but ``paceline plan`` and all replicas must choose the same settings.
    """
    return replace(gpu, free_bytes=max(0, gpu.total_bytes - _DRIVER_BYTES))


def locate_models(spec: ClusterSpec, progress: Progress) -> dict[str, LocalModel]:
    """Return the target and any head that the arguments name. Raises InvalidRequest if vLLM cannot run the target."""
    engine = Configurations(spec).verifier.engine
    target = locate_target(engine.model, progress)
    if obstacle := gguf_obstacle(target):
        raise InvalidRequest("model", expected="a model that vLLM can run", got=engine.model, hint=obstacle)
    check_context_length(engine, target)
    models = {engine.model: target}
    if head := vllm_launch.head_model(engine.vllm.args):
        models[head] = resolver.locate(head, progress)
    return models


def plan_replica(
    spec: ClusterSpec, models: Mapping[str, LocalModel], gpus: Sequence[Gpu], *, may_be_tight: bool = False
) -> GpuPlan:
    """Plan one of several verifiers, each of which measures its context length and rounds it. Raises DoesNotFit."""
    make_plan = plan_for_start if may_be_tight else plan_gpus
    plan = make_plan(spec, {name: Checkpoint.read(model) for name, model in models.items()}, gpus)
    if vllm_launch.is_given(Configurations(spec).verifier.engine.vllm.args, "--max-model-len"):
        return plan
    unrounded = f"--max-model-len={vllm_launch.LONGEST_THAT_FITS}"
    args = tuple(arg for arg in plan.spec.engine_args if arg != unrounded)
    return replace(plan, spec=replace(plan.spec, engine_args=args))


def vllm_settings(plan: GpuPlan) -> dict[str, Any]:
    vllm = Configurations(plan.spec).verifier.engine.vllm
    return vllm.model_dump(mode="json", exclude_none=True, exclude={"head"} if vllm.head == "required" else None)
