"""Resolves ``--draft-model auto`` to the checkpoint's own head, a published drafter or the best usable draft model."""

import os
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial

from paceline.common.config.common import EngineConfig
from paceline.common.config.draft import DraftConfig
from paceline.common.types.workers import AUTO
from paceline.drafters.hidden.mtp.config import MTP, has_head
from paceline.drafters.selection import draft_weights
from paceline.engine.hardware import processor
from paceline.engine.loader import names
from paceline.engine.loader.checkpoint.adapter import read_adapter
from paceline.engine.loader.footprint import Footprint, footprint
from paceline.engine.loader.resolver import LocalModel, Progress
from paceline.local import catalogue
from paceline.local.draft_choice import (
    DESCRIPTIONS,
    DraftChoice,
    lookups_only,
    merged_adapter,
    own_head_summary,
    with_draft_model,
    without_draft_model,
)
from paceline.local.draft_downloads import Fetcher, Unusable
from paceline.local.draft_ranking import (
    DraftOption,
    RankedDraft,
    arithmetic_speed,
    estimate,
    free_drafter_gain,
    rank_drafts,
)
from paceline.local.drafter_trial import Expectation
from paceline.local.gpu.draft_chooser import VllmDraftChooser
from paceline.local.gpu.inventory import Gpu
from paceline.local.memory import has_room_for_draft
from paceline.local.spec import NO_MODEL, SELF, SELF_WEIGHTS, ClusterSpec, Configurations

_MIN_SELF_PARAMETERS = 10**9  # a smaller model changes too much at 4 bits
_SHIPPED_SUMMARY = "the shipped drafter, which was trained for this model"
_NO_ROOM = "it would leave too little memory for the KV caches"
_PUBLISHED_KINDS = ("dspark", "eagle3")  # every target with a DFlash drafter also has a DSpark one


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


def choose_draft(
    spec: ClusterSpec,
    target: LocalModel | None,
    available: int,
    progress: Progress,
    gpus: Sequence[Gpu] = (),
    *,
    vllm_heads: bool = True,
) -> DraftChoice:
    """Choose a draft, and download it if need be. Blocks. A draft that cannot be used is reported and passed over.

    ``target`` is None for a fake model, ``available`` is the host's free memory in bytes, and ``gpus`` are vLLM's.
    Without ``vllm_heads``, vLLM gets only a head that its arguments name.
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
        return VllmDraftChooser(spec, target, gpus, fetcher, progress).choose(heads=vllm_heads)
    return _choose_native(spec, target, available, fetcher, progress)


def _choose_native(
    spec: ClusterSpec, target: LocalModel, available: int, fetcher: Fetcher, progress: Progress
) -> DraftChoice:
    configs = Configurations(spec)
    if {configs.verifier.engine.device, *configs.draft_devices()} != {"cpu"}:
        return lookups_only(spec, "a draft model is estimated to gain little with the native engine on a GPU")
    if target.layers is not None:
        return lookups_only(spec, "no model predicts a truncated one")
    hidden = choose_hidden_drafter(spec, target, available, fetcher, progress)
    if hidden is None:
        return best_draft_model(spec, target, available, fetcher, progress)
    return replace(hidden, expectation=_expectation(spec, target)) if hidden.on_trial else hidden


def choose_draft_model(spec: ClusterSpec, target: LocalModel, available: int, progress: Progress) -> DraftChoice:
    """As ``choose_draft`` on a CPU, but pass over hidden-state drafters."""
    return best_draft_model(spec, target, available, _fetcher(spec, progress), progress)


def _fetcher(spec: ClusterSpec, progress: Progress) -> Fetcher:
    is_local = names.parse(Configurations(spec).verifier.engine.model).local_path is not None
    return Fetcher(progress, may_download=not (is_local and spec.draft_model_is_default))


def choose_hidden_drafter(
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
        summary = own_head_summary(MTP, fetcher.none_option)
        return DraftChoice(replace(plain, drafter_checkpoint=target.folder), summary, on_trial=MTP)
    engine = configs.verifier.engine
    for published in importable_drafters(engine.model):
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


def importable_drafters(model: str) -> list[catalogue.PublishedDrafter]:
    return [published for published in catalogue.published_drafters(model) if published.kind in _PUBLISHED_KINDS]


def _expectation(spec: ClusterSpec, target: LocalModel) -> Expectation:
    size, ranked, threads = _ranking(spec, target)
    rival = max((item.gain for item in ranked), default=1.0)
    return Expectation(partial(free_drafter_gain, size, threads["target_threads"]), rival)


def _ranking(spec: ClusterSpec, target: LocalModel) -> tuple[Footprint, list[RankedDraft], dict[str, int]]:
    """Return the target's size, the draft models that are worth running, and the threads of both."""
    configs = Configurations(replace(spec, draft_model=names.DEMO))  # every draft model gets the same settings
    engine = configs.engines()["verifier"]
    size = footprint(target, engine.dtype, engine.weights)
    threads = {"target_threads": engine.threads or 1, "draft_threads": configs.engines()["draft"].threads or 1}
    return size, rank_drafts(size, _options(engine, target, size, configs.draft), **threads), threads


def best_draft_model(
    spec: ClusterSpec, target: LocalModel, available: int, fetcher: Fetcher, progress: Progress
) -> DraftChoice:
    with_draft = replace(spec, draft_model=names.DEMO)
    engine = Configurations(with_draft).engines()["verifier"]
    size, ranked, threads = _ranking(spec, target)
    if not ranked:
        return lookups_only(spec, "the target's steps are too short for any known draft model to pay off")
    for item in ranked:
        name = item.option.model
        try:
            if not has_room_for_draft(with_draft, size, item.option.size, available):
                raise Unusable(_NO_ROOM)
            if name == SELF:
                return DraftChoice(
                    replace(spec, draft_model=SELF), _summary(size, item.option, threads, SELF), speedup=item.gain
                )
            model = fetcher.fetch(name)
        except Unusable as reason:
            progress(f"draft: skipping {names.parse(name).model_id}: {reason}")
            continue
        bundled = merged_adapter(catalogue.bundled_adapter(item.option.kind, target), progress)
        adapted = merged_adapter(fetcher.adapted(target, model), progress)
        model = adapted or bundled or model
        option = item.option
        if model.adapter and (adapted or catalogue.wrote_bundled_text(engine.model)):
            option = replace(option, accepted_length=read_adapter(model.adapter).accepted_length)
        summary = _summary(size, option, threads, model.model_id)
        choice = with_draft_model(spec, model, summary, str(bundled.adapter) if bundled else name)
        return replace(choice, speedup=estimate(size, option, **threads).gain)
    return lookups_only(spec, "no draft model can be used")


def _options(engine: EngineConfig, target: LocalModel, size: Footprint, draft: DraftConfig) -> Iterator[DraftOption]:
    assert draft.engine is not None
    dtype = draft.engine.dtype
    for entry in catalogue.draft_models(engine.model):
        yield DraftOption(entry.model, entry.kind, entry.shape.footprint(dtype, draft_weights(draft)))
    may_copy = size.parameters >= _MIN_SELF_PARAMETERS and not size.recurrent_layers
    if dtype == "bfloat16" and may_copy and not os.path.isdir(SELF):
        yield DraftOption(SELF, "self", footprint(target, dtype, draft.engine.weights or SELF_WEIGHTS))


def _summary(target: Footprint, option: DraftOption, threads: dict[str, int], model_id: str) -> str:
    item = estimate(target, option, **threads, speed=arithmetic_speed(processor().flags))
    basis = "an assumed" if item.option.accepted_length is None else "its measured"
    return (
        f"{model_id}, {DESCRIPTIONS[item.option.kind]}: its step takes about {item.step_share:.0%} "
        f"of the target's, for an estimated {item.request_gain:.1f} times the speed of plain decoding in a chat, "
        f"at {basis} acceptance rate"
    )
