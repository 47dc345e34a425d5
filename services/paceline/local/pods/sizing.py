"""Sizes the pods for a model and a card, for ``paceline plan``. It runs neither, so all figures are estimates."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from operator import itemgetter
from typing import Any

from paceline.common.types.capabilities import NATIVE, VLLM
from paceline.common.types.workers import AUTO
from paceline.drafters.hidden.mtp import config as mtp
from paceline.engine.kv_cache.capacity import format_bytes
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.loader import names, resolver
from paceline.engine.loader.footprint import file_bytes, footprint
from paceline.engine.loader.resolver import LocalModel, Progress
from paceline.local import catalogue, vllm_launch
from paceline.local.auto_draft import best_draft_model, importable_drafters
from paceline.local.checkpoint import Checkpoint
from paceline.local.context_length import check_context_length
from paceline.local.draft_choice import DraftChoice, without_draft_model
from paceline.local.draft_downloads import Unusable, import_bytes
from paceline.local.gpu.cards import Card
from paceline.local.gpu.draft_chooser import VllmDraftChooser
from paceline.local.gpu.inventory import Gpu
from paceline.local.gpu.memory import DoesNotFit
from paceline.local.gpu.plan import GpuPlan
from paceline.local.gpu.remedies import Remedies
from paceline.local.memory import CPU_SESSIONS, MIN_TOKENS_WITH_DRAFT, SESSION_TOKENS, needed_bytes
from paceline.local.pods.cpu import verifier_bytes
from paceline.local.pods.fetchers import MetadataFetcher, locate_target
from paceline.local.pods.gpu import as_idle, locate_models, plan_replica, vllm_settings
from paceline.local.spec import NO_MODEL, SELF, ClusterSpec, Configurations

GIB = 1 << 30
_GPU_SESSIONS = 20  # the chart's scaling target for a verifier
_DRAFT_SESSIONS = 192  # the chart's scaling target for a draft worker
_PARALLEL_SIZES = (2, 4, 8)
_VLLM_HOST_BYTES = 4 * GIB  # this and the next: the chart's default for vLLM
_RANK_HOST_BYTES = 12 * GIB
_TIER_CACHES = 2.1  # twice the GPUs' KV cache, with its index and page tables
_MIN_REDIS_BYTES = 4 * GIB  # the chart's default for GPUs
_MAX_REDIS_BYTES = 32 * GIB  # one pod, which must fit on a router's node
_RANK_CPUS = 2
_LOADING_BYTES = 2 * GIB  # torch, and the tensors that are being converted
_UNLIMITED_BYTES = 1 << 60


@dataclass(frozen=True, slots=True)
class PodSize:
    cpus: int
    memory_bytes: int
    sessions: int
    gpus: int = 0
    disk_bytes: int = 0
    engine: Mapping[str, Any] = field(default_factory=dict)  # its settings


_LOOKUPS = PodSize(cpus=1, memory_bytes=2 * GIB, sessions=_DRAFT_SESSIONS)


@dataclass(frozen=True, slots=True)
class Sizing:
    verifier: PodSize
    draft: PodSize = _LOOKUPS
    draft_model: str = NO_MODEL  # as the chart's draftModel
    notes: tuple[str, ...] = ()
    redis_bytes: int = 0  # 0 leaves the chart's default


def size_for_gpus(spec: ClusterSpec, card: Card, progress: Progress) -> Sizing:
    """Raises InvalidRequest if the model does not fit one node, and Unavailable if it cannot be looked up."""
    models = locate_models(spec, progress)
    target = models[spec.model]
    spec = _with_enough_gpus(spec, models, card)
    ranks = vllm_launch.num_ranks(spec.engine_args)
    gpus = _gpus(card, ranks + 1)  # pods cannot share one, so a draft model gets the last
    choice = DraftChoice(spec, "no automatic drafter")
    if spec.has_auto_draft:
        chooser = VllmDraftChooser(spec, target, gpus, MetadataFetcher(progress), progress)
        choice = chooser.choose(heads=True, draft_models=False)
        if not vllm_launch.configures_head(choice.spec.engine_args):
            choice = chooser.choose(heads=False)
    models |= choice.fetched
    plan = plan_replica(choice.spec, models, gpus)
    draft_engine = Configurations(plan.spec).draft.loaded_engine
    draft_model = models.pop(draft_engine.model) if draft_engine else None
    expanded_bytes = 2 * Checkpoint.read(target).parameters if target.gguf else 0
    disk_bytes = expanded_bytes + sum(map(file_bytes, models.values()))
    verifier = _vllm_pod(ranks, _sessions(plan), disk_bytes, {"vllm": vllm_settings(plan)})
    kv_bytes = _kv_cache_bytes(plan, card, ranks)
    verifier = replace(verifier, memory_bytes=verifier.memory_bytes + int(_TIER_CACHES * kv_bytes))
    redis_bytes = min(max(_MIN_REDIS_BYTES, kv_bytes), _MAX_REDIS_BYTES)
    notes = (f"draft: {choice.summary}", *plan.notes)
    if kv_bytes:
        size = format_bytes(kv_bytes)
        notes += (f"cache: a verifier's memory holds twice its KV cache of about {size}; with less, it caches less",)
    if draft_engine is None or draft_model is None:
        return Sizing(verifier, notes=notes, redis_bytes=redis_bytes)
    disk_bytes = file_bytes(draft_model) + _tokenizer_bytes(target)
    sessions = min(_DRAFT_SESSIONS, (draft_engine.kv_tokens or 0) // SESSION_TOKENS or 1)
    draft = _vllm_pod(1, sessions, disk_bytes, {"kv_tokens": draft_engine.kv_tokens})
    return Sizing(verifier, draft, choice.catalogue_model, notes, redis_bytes)


def _kv_cache_bytes(plan: GpuPlan, card: Card, ranks: int) -> int:
    """Return the KV cache of all of a verifier's GPUs, or 0 if it has no cache tiers."""
    args = Configurations(plan.spec).verifier.engine.vllm.args
    if "--no-enable-prefix-caching" in args:
        return 0
    if plan.division is not None:
        rank = plan.division.usages[0]
        return ranks * (rank.kv_cache + max(0, rank.spare))
    return ranks * (vllm_launch.kv_cache_bytes(args) or card.memory_bytes)


def _gpus(card: Card, count: int) -> list[Gpu]:
    return [as_idle(Gpu(str(index), card.name, card.memory_bytes)) for index in range(count)]


def _with_enough_gpus(spec: ClusterSpec, models: Mapping[str, LocalModel], card: Card) -> ClusterSpec:
    """Set --tensor-parallel-size, unless the user has, to the size that serves the most concurrent requests per GPU.

    Only sizes that leave a useful context length count. The smallest one may have so little KV cache that the same
    load needs more GPUs in total.
    """
    checkpoints = {name: Checkpoint.read(model) for name, model in models.items()}
    target = checkpoints[spec.model]
    useful = vllm_launch.context_length(Configurations(spec).verifier.engine.vllm.args) or MIN_TOKENS_WITH_DRAFT
    options = [spec]
    if not vllm_launch.is_given(spec.engine_args, "--tensor-parallel-size", "-tp"):
        sizes = filter(target.divides_among, _PARALLEL_SIZES)
        options += [spec.with_engine_args(f"--tensor-parallel-size={size}") for size in sizes]
    sessions_per_gpu: list[tuple[ClusterSpec, float]] = []
    for option in options:
        ranks = vllm_launch.num_ranks(option.engine_args)
        try:
            plan = plan_replica(option, models, _gpus(card, ranks))
        except DoesNotFit as error:
            if option is options[-1] and not sessions_per_gpu:
                on_vllm = option.with_settings(f"verifier.engine.name={VLLM}")
                raise Remedies(on_vllm, checkpoints, _gpus(card, _PARALLEL_SIZES[-1])).added_to(error, {}, 0) from None
            continue
        if plan.division is None or plan.division.context >= min(useful, target.max_context):
            sessions_per_gpu.append((option, _sessions(plan) / ranks))
    best, _ = max(sessions_per_gpu, key=itemgetter(1), default=(options[-1], 0))
    return best


def _sessions(plan: GpuPlan) -> int:
    """Return the requests that a verifier should serve at once, which its KV cache may limit."""
    if (division := plan.division) is None:
        return _GPU_SESSIONS
    rank = division.usages[0]
    tokens = division.context * (rank.kv_cache + rank.spare) // max(1, rank.kv_cache)
    return max(1, min(_GPU_SESSIONS, division.requests, tokens // SESSION_TOKENS))


def _vllm_pod(ranks: int, sessions: int, disk_bytes: int, settings: Mapping[str, Any]) -> PodSize:
    memory_bytes = _VLLM_HOST_BYTES + ranks * _RANK_HOST_BYTES
    return PodSize(1 + ranks * _RANK_CPUS, memory_bytes, sessions, ranks, disk_bytes, {"name": VLLM, **settings})


def _tokenizer_bytes(target: LocalModel) -> int:
    """A GGUF file has no separate tokenizer."""
    return file_bytes(target) if target.gguf else 0


def size_for_cpus(spec: ClusterSpec, cpus: int, progress: Progress) -> Sizing:
    """Raises InvalidRequest if the native engine cannot run the model, and Unavailable if it cannot be looked up."""
    target = locate_target(spec.model, progress)
    check_context_length(Configurations(spec).verifier.engine, target)
    resolver.check_architecture(target, progress)
    kv_tokens = max(CPU_SESSIONS * SESSION_TOKENS, math.ceil((spec.context_length or 0) / PAGE) * PAGE)
    spec = replace(spec, threads=cpus).with_settings(f"verifier.engine.kv_tokens={kv_tokens}")
    engine = {"name": NATIVE, "kv_tokens": kv_tokens, "weights": spec.weights, "context_length": spec.context_length}
    memory_bytes = _LOADING_BYTES + verifier_bytes(spec, target)
    verifier = PodSize(cpus, memory_bytes, CPU_SESSIONS, disk_bytes=file_bytes(target), engine=engine)
    if not spec.has_auto_draft or target.layers is not None:
        return Sizing(verifier)
    return _with_hidden_drafter(spec, target, verifier, progress) or _with_draft_model(spec, target, verifier, progress)


def _with_hidden_drafter(spec: ClusterSpec, target: LocalModel, verifier: PodSize, progress: Progress) -> Sizing | None:
    """Such a drafter is made from the target's weights, so the pods get `auto` and the room to choose it."""
    hidden = Configurations(spec).draft.hidden
    size = footprint(target, hidden.dtype)
    disk_bytes = file_bytes(target)
    importing_bytes = 0
    if mtp.has_head(target.folder):
        name = "the checkpoint's own head"
        drafter_bytes = mtp.memory_bytes(target, hidden.dtype, hidden.context_tokens)
    elif checkpoint := _find_checkpoint(spec, target, progress):
        name = checkpoint.model_id
        own = footprint(checkpoint, hidden.dtype)
        tables_bytes = 2 * size.vocab_size * size.features_per_token
        drafter_bytes = own.weights + tables_bytes + hidden.context_tokens * own.kv_per_token
        importing_bytes = import_bytes(checkpoint)
        disk_bytes += 2 * file_bytes(checkpoint)
    else:
        return None
    feature_bytes = verifier.engine["kv_tokens"] * size.features_per_token
    memory_bytes = max(importing_bytes, verifier.memory_bytes + feature_bytes)
    verifier = replace(verifier, memory_bytes=memory_bytes, disk_bytes=disk_bytes)
    draft = replace(verifier, memory_bytes=max(importing_bytes, _LOADING_BYTES + drafter_bytes), engine={})
    return Sizing(verifier, draft, AUTO, (f"draft: {name}, which the pods prepare when they start",))


def _find_checkpoint(spec: ClusterSpec, target: LocalModel, progress: Progress) -> LocalModel | None:
    if shipped := catalogue.shipped_drafter(target):
        return LocalModel(shipped, shipped.name)
    for published in importable_drafters(spec.model):
        try:
            return MetadataFetcher(progress).fetch(published.model, has_tokenizer=False)
        except Unusable as reason:
            progress(f"draft: skipping {published.model}: {reason}")
    return None


def _with_draft_model(spec: ClusterSpec, target: LocalModel, verifier: PodSize, progress: Progress) -> Sizing:
    choice = best_draft_model(spec, target, _UNLIMITED_BYTES, MetadataFetcher(progress), progress)
    notes = (f"draft: {choice.summary}",)
    configs = Configurations(choice.spec)
    if (engine := configs.draft.loaded_engine) is None:
        return Sizing(verifier, notes=notes)
    model = choice.fetched.get(engine.model, target)
    target_size = footprint(target, engine.dtype, configs.verifier.engine.weights)
    both_bytes = needed_bytes(choice.spec, target_size, footprint(model, engine.dtype, engine.weights))
    memory_bytes = _LOADING_BYTES + both_bytes - needed_bytes(without_draft_model(spec), target_size, None)
    disk_bytes = file_bytes(model) + _tokenizer_bytes(target)
    draft = PodSize(verifier.cpus, memory_bytes, CPU_SESSIONS, disk_bytes=disk_bytes)
    name = names.GENERAL if model.adapter else choice.catalogue_model or SELF
    return Sizing(verifier, draft, name, notes)
