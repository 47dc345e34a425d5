"""Resolves ``--draft-model auto`` to the checkpoint's own head, a published drafter or the best usable draft model."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from paceline.config.common import EngineConfig
from paceline.config.draft import DraftConfig
from paceline.drafters.hidden.mtp.config import MTP, has_head
from paceline.drafters.selection import draft_weights
from paceline.engine.loader import resolver
from paceline.engine.loader.adapter import read_adapter
from paceline.engine.loader.footprint import Footprint, footprint
from paceline.engine.loader.resolver import LocalModel, Progress
from paceline.local import catalogue
from paceline.local.adapted_drafts import find_adapted
from paceline.local.draft_downloads import Fetcher, Unusable
from paceline.local.draft_ranking import DraftOption, RankedDraft, estimate, rank_drafts
from paceline.local.gpu.drafts import GpuDrafts
from paceline.local.gpu.inventory import Gpu
from paceline.local.memory import has_room_for_draft
from paceline.local.own_head import MTP_TOKENS, OwnHead, find_own_head
from paceline.local.spec import NO_MODEL, SELF, SELF_WEIGHTS, ClusterSpec, Configurations
from paceline.local.vllm_launch import configures_head
from paceline.types.errors import PacelineError
from paceline.types.messages import HEAD
from paceline.types.workers import AUTO

_MIN_SELF_PARAMETERS = 10**9  # a smaller model changes too much at 4 bits
_SHIPPED_SUMMARY = "the shipped drafter, which was trained for this model"
_NO_ROOM = "it would leave too little memory for the KV caches"
_PUBLISHED_KINDS = ("dspark", "eagle3")  # every target with a DFlash drafter also has a DSpark one
_DESCRIPTIONS: dict[catalogue.DraftKind, str] = {
    "sibling": "a smaller model of the target's family",
    "general": "a small general model",
    "self": "a 4-bit copy of the target",
}


@dataclass(frozen=True, slots=True)
class DraftChoice:
    spec: ClusterSpec  # with the choice in place of `auto`
    summary: str  # the choice and its reason
    fetched: Mapping[str, LocalModel] = field(default_factory=dict)
    catalogue_model: str = ""  # the chosen draft model without any adaptation on this machine
    on_trial: str = ""  # the name of a drafter whose acceptance rate has to show that it works


def is_choice_open(spec: ClusterSpec) -> bool:
    """Whether the draft model is `auto`, and no other option names a drafter or rules a draft model out."""
    if not spec.has_auto_draft or not spec.drafts or str(spec.drafter_checkpoint or NO_MODEL) != NO_MODEL:
        return False
    configs = Configurations(spec)
    draft, router = configs.draft, configs.router
    return not (
        configs.overrides("draft", "engine", "engine.model")
        or (configs.overrides("draft", "hidden.checkpoint") and draft.hidden.checkpoint)
        or (draft.drafters is not None and "model" not in draft.drafters)
        or (router.default_drafter or draft.default_drafter) not in {"", AUTO, "model"}
        or not router.default_draft_tokens
    )


def without_draft_model(spec: ClusterSpec) -> ClusterSpec:
    """Also drops the settings of the draft's engine, which on their own would load the default model."""
    return replace(spec, draft_model=NO_MODEL, draft_weights=None, settings=(*spec.settings, "draft.engine=null"))


def choose_draft(
    spec: ClusterSpec, target: LocalModel | None, available: int, progress: Progress, gpus: Sequence[Gpu] = ()
) -> DraftChoice:
    """Choose a draft, and download it if need be. Blocks. A draft that cannot be used is reported and passed over.

    ``target`` is None for a fake model, ``available`` is the host's free memory in bytes, and ``gpus`` are vLLM's.
    """
    configs = Configurations(spec)
    if configs.draft.hidden.checkpoint:
        return DraftChoice(replace(spec, draft_model=NO_MODEL), _SHIPPED_SUMMARY)
    # --draft-weights remains an error for a target that can never get a draft model.
    plain = replace(without_draft_model(spec), draft_weights=spec.draft_weights)
    if target is None:
        return DraftChoice(plain, "lookups only, since no model predicts a fake one")
    fetcher = _fetcher(spec, progress)
    if configs.uses_vllm:
        drafts = GpuDrafts(without_draft_model(spec), target, gpus)
        head = _choose_vllm_head(spec, target, drafts, fetcher, progress)
        return head or _gpu_draft_model(spec, target, drafts, fetcher, progress)
    if {configs.verifier.engine.device, *configs.draft_devices()} != {"cpu"}:
        return _lookups(spec, "a draft model is estimated to gain little with the native engine on a GPU")
    if target.layers is not None:
        return _lookups(spec, "no model predicts a truncated one")
    hidden = _choose_hidden_drafter(spec, target, available, fetcher, progress)
    return hidden or _best_draft_model(spec, target, available, fetcher, progress)


def choose_draft_model(spec: ClusterSpec, target: LocalModel, available: int, progress: Progress) -> DraftChoice:
    """As ``choose_draft`` on a CPU, but pass over hidden-state drafters."""
    return _best_draft_model(spec, target, available, _fetcher(spec, progress), progress)


def _fetcher(spec: ClusterSpec, progress: Progress) -> Fetcher:
    is_local = resolver.parse(Configurations(spec).verifier.engine.model).local_path is not None
    return Fetcher(progress, may_download=not (is_local and spec.draft_model_is_default))


def _choose_hidden_drafter(
    spec: ClusterSpec, target: LocalModel, available: int, fetcher: Fetcher, progress: Progress
) -> DraftChoice | None:
    configs, plain = Configurations(spec), without_draft_model(spec)
    if spec.drafter_checkpoint is not None or configs.overrides("draft", "hidden.checkpoint"):
        return None
    if shipped := catalogue.shipped_drafter(target):
        return DraftChoice(
            replace(plain, draft_weights=spec.draft_weights, drafter_checkpoint=shipped), _SHIPPED_SUMMARY
        )
    if spec.learn:  # the learner adapts a draft model instead
        return None
    if has_head(target.folder):
        return DraftChoice(replace(plain, drafter_checkpoint=target.folder), _head_summary(MTP), on_trial=MTP)
    engine = configs.verifier.engine
    for published in catalogue.published_drafters(engine.model):
        if published.kind not in _PUBLISHED_KINDS:
            continue
        try:
            chosen = replace(plain, drafter_checkpoint=fetcher.fetch_checkpoint(published.model, target, available))
            if not has_room_for_draft(chosen, footprint(target, engine.dtype, engine.weights), None, available):
                raise Unusable(_NO_ROOM)
        except Unusable as reason:
            progress(f"draft: skipping {published.model}: {reason}")
            continue
        summary = f"{published.model}, which was trained for this model, and lookups"
        return DraftChoice(chosen, summary, on_trial=published.kind)
    return None


def _head_summary(method: str) -> str:
    return f"the checkpoint's own {method} head, and lookups; --draft-model none starts without it"


def _choose_vllm_head(
    spec: ClusterSpec, target: LocalModel, drafts: GpuDrafts, fetcher: Fetcher, progress: Progress
) -> DraftChoice | None:
    configs, plain = Configurations(spec), without_draft_model(spec)
    verifier = configs.verifier
    if configures_head(verifier.engine.vllm.args):
        return DraftChoice(plain, "the head that vLLM's arguments name, and lookups")
    if verifier.projectors or verifier.initial_projector or plain.learn:
        return None
    if head := find_own_head(target.folder):
        return _with_vllm_head(plain, head, _head_summary(head.method))
    if (assistant := catalogue.assistant(verifier.engine.model)) is None:
        return None
    named = plain.with_engine_args(f"--spec-model={assistant}")
    choice = _with_vllm_head(named, OwnHead(MTP, MTP_TOKENS), f"{assistant}, the model's own head, and lookups")
    try:
        model = fetcher.fetch(assistant, has_tokenizer=False)
        drafts.require_room(choice.spec, assistant, model)
    except Unusable as reason:
        progress(f"draft: skipping {assistant}: {reason}")
        return None
    return replace(choice, fetched={assistant: model})


def _with_vllm_head(spec: ClusterSpec, head: OwnHead, summary: str) -> DraftChoice:
    key = "engine.vllm.num_speculative_tokens"
    length = () if Configurations(spec).overrides("verifier", key) else (f"verifier.{key}={head.num_tokens}",)
    args = (*spec.engine_args, f"--spec-method={head.method}")
    return DraftChoice(replace(spec, engine_args=args, settings=(*spec.settings, *length)), summary, on_trial=HEAD)


def _best_draft_model(
    spec: ClusterSpec, target: LocalModel, available: int, fetcher: Fetcher, progress: Progress
) -> DraftChoice:
    with_draft = replace(spec, draft_model=resolver.DEMO)  # every draft model gets the same settings
    configs = Configurations(with_draft)
    engine, draft_engine = configs.engines()["verifier"], configs.engines()["draft"]
    size = footprint(target, engine.dtype, engine.weights)
    options = _options(engine, target, size, configs.draft)
    threads = {"target_threads": engine.threads or 1, "draft_threads": draft_engine.threads or 1}
    ranked = rank_drafts(size, options, **threads)
    if not ranked:
        return _lookups(spec, "the target's steps are too short for any known draft model to pay off")
    for item in ranked:
        name = item.option.model
        try:
            if not has_room_for_draft(with_draft, size, item.option.size, available):
                raise Unusable(_NO_ROOM)
            if name == SELF:
                return DraftChoice(replace(spec, draft_model=SELF), _summary(item, SELF))
            model = fetcher.fetch(name)
        except Unusable as reason:
            progress(f"draft: skipping {resolver.parse(name).model_id}: {reason}")
            continue
        bundled = _merged(catalogue.bundled_adapter(item.option.kind, target), progress)
        adapted = _merged(find_adapted(target, model, progress), progress)
        model = adapted or bundled or model
        option = item.option
        if model.adapter and (adapted or catalogue.wrote_bundled_text(engine.model)):
            option = replace(option, accepted_length=read_adapter(model.adapter).accepted_length)
        summary = _summary(estimate(size, option, **threads), model.model_id)
        return _with_draft_model(spec, model, summary, str(bundled.adapter) if bundled else name)
    return _lookups(spec, "no draft model can be used")


def _gpu_draft_model(
    spec: ClusterSpec, target: LocalModel, drafts: GpuDrafts, fetcher: Fetcher, progress: Progress
) -> DraftChoice:
    if not drafts.is_memory_known:
        return _lookups(spec, "it is not known whether the GPU has room for a draft model")
    configs = Configurations(replace(spec, draft_model=resolver.DEMO))  # every draft model gets the same settings
    if not (configs.draft_model_wants_gpu or configs.drafts_with_vllm):
        return _lookups(spec, "with these settings a draft model would not run on vLLM, and so be too slow for a GPU")
    for entry, gain in drafts.worthwhile():
        try:
            drafts.require_room(replace(spec, draft_model=entry.model), entry.model, entry.shape)
            model = fetcher.fetch(entry.model)
            model = _merged(find_adapted(target, model, progress), progress) or model
            summary = (
                f"{model.model_id}, {_DESCRIPTIONS[entry.kind]}, for an estimated {gain:.1f} times the decoding speed "
                "of one request, at an assumed acceptance rate; --draft-model none starts without it"
            )
            choice = _with_draft_model(spec, model, summary, entry.model)
            drafts.require_room(choice.spec, str(choice.spec.draft_model), model)  # it may be larger than listed
        except Unusable as reason:
            progress(f"draft: skipping {resolver.parse(entry.model).model_id}: {reason}")
        else:
            return choice
    return _lookups(spec, "no usable draft model is expected to pay off on this GPU")


def _with_draft_model(spec: ClusterSpec, model: LocalModel, summary: str, catalogue_model: str) -> DraftChoice:
    """Given the folder, the workers neither wait for the hub nor download a newer revision."""
    folder = str((model.adapter or model.folder).absolute())
    spec = replace(spec, draft_model=folder)
    model_id = Configurations(spec).engines()["draft"].model_id or model.model_id
    settings = (f"draft.engine.model_id={json.dumps(model_id)}", *spec.settings)
    return DraftChoice(replace(spec, settings=settings), summary, {folder: model}, catalogue_model)


def _merged(adapter: Path | None, progress: Progress) -> LocalModel | None:
    if adapter is None:
        return None
    try:
        return resolver.resolve(str(adapter), progress)
    except (PacelineError, OSError) as error:
        progress(f"draft: skipping {adapter.name}: {error}")
        return None


def _options(engine: EngineConfig, target: LocalModel, size: Footprint, draft: DraftConfig) -> Iterator[DraftOption]:
    assert draft.engine is not None
    dtype = draft.engine.dtype
    for entry in catalogue.draft_models(engine.model):
        yield DraftOption(entry.model, entry.kind, entry.shape.footprint(dtype, draft_weights(draft)))
    may_copy = size.parameters >= _MIN_SELF_PARAMETERS and not size.recurrent_layers
    if dtype == "bfloat16" and may_copy and not os.path.isdir(SELF):
        yield DraftOption(SELF, "self", footprint(target, dtype, draft.engine.weights or SELF_WEIGHTS))


def _lookups(spec: ClusterSpec, reason: str) -> DraftChoice:
    unused = "; --draft-weights has no effect" if spec.draft_weights else ""
    return DraftChoice(without_draft_model(spec), f"lookups only, since {reason}{unused}")


def _summary(item: RankedDraft, model_id: str) -> str:
    basis = "an assumed" if item.option.accepted_length is None else "its measured"
    return (
        f"{model_id}, {_DESCRIPTIONS[item.option.kind]}: its step takes about {item.step_share:.0%} "
        f"of the target's, for an estimated {item.request_gain:.1f} times the speed of plain decoding in a chat, "
        f"at {basis} acceptance rate"
    )
