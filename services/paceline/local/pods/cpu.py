"""Completes the settings of a native verifier or a draft worker on CPUs."""

import math
from dataclasses import replace
from typing import Any

from paceline.common.config.verifier import VerifierConfig
from paceline.common.types.errors import Described, InvalidRequest
from paceline.common.types.workers import AUTO
from paceline.drafters.hidden.mtp import config as mtp
from paceline.engine.loader import resolver
from paceline.engine.loader.footprint import footprint
from paceline.engine.loader.resolver import LocalModel, Progress
from paceline.local.auto_draft import best_draft_model, choose_hidden_drafter
from paceline.local.context_length import check_context_length
from paceline.local.draft_choice import DraftChoice, without_draft_model
from paceline.local.memory import needed_bytes
from paceline.local.pods.fetchers import PodFetcher, locate_target
from paceline.local.pods.settings import PodPlan, as_settings
from paceline.local.preflight import fetch_weights
from paceline.local.spec import ClusterSpec, Configurations


def verifier_settings(config: VerifierConfig, plan: PodPlan, limit_bytes: int, progress: Progress) -> dict[str, Any]:
    """Download what the verifier needs, and return its further settings by dotted key."""
    engine = config.engine
    target = locate_target(engine.model, progress)
    check_context_length(engine, target)
    chooser = _Chooser(plan, target, progress)
    reserved_bytes = 0 if engine.kv_tokens else config.host_cache_bytes
    if 0 < limit_bytes < footprint(target, engine.dtype, engine.weights).weights + reserved_bytes:
        expected = f"about {math.ceil((chooser.verifier_bytes + reserved_bytes) / 2**30)}Gi for {target.model_id}"
        hint = f"`paceline plan {engine.model}` writes values that fit"
        got = Described(f"{limit_bytes >> 20}Mi")
        raise InvalidRequest("resources.limits.memory", expected=expected, got=got, hint=hint)
    fetch_weights({engine.model: target}, [engine.model], progress)
    if (choice := chooser.hidden_drafter()) is None:
        return {}
    progress(f"draft: {choice.summary}")
    return {"projectors": list(dict.fromkeys((*config.projectors, *Configurations(choice.spec).verifier.projectors)))}


def draft_settings(target_name: str, plan: PodPlan, progress: Progress) -> dict[str, Any]:
    """As ``verifier_settings``. The target's weights are downloaded only if the drafter reads them."""
    target = locate_target(target_name, progress)
    chooser = _Chooser(plan, target, progress)
    choice = chooser.hidden_drafter() or chooser.draft_model()
    progress(f"draft: {choice.summary}")
    draft = Configurations(choice.spec).draft
    if draft.hidden.checkpoint:
        resolver.fetch_weights(target, progress)
        return {"engine": None, "hidden.checkpoint": draft.hidden.checkpoint, "hidden.target": target_name}
    if draft.engine is None:
        return {"engine": None}
    if draft.engine.model == target_name:
        resolver.fetch_weights(target, progress)
    chosen = draft.engine.model_dump(include={"model", "model_id", "weights", "context_length"})
    return {f"engine.{key}": value for key, value in chosen.items() if value}


def verifier_bytes(spec: ClusterSpec, target: LocalModel) -> int:
    """Return the memory that a cluster needs apart from its draft workers."""
    engine = Configurations(spec).verifier.engine
    alone = replace(without_draft_model(spec), drafts=0)
    return needed_bytes(alone, footprint(target, engine.dtype, engine.weights), None)


class _Chooser:
    """Reads neither the free memory nor the cores, which differ between nodes."""

    def __init__(self, plan: PodPlan, target: LocalModel, progress: Progress) -> None:
        if plan.drafter == mtp.MTP and not mtp.has_head(target.folder):
            expected = "a model with an MTP head that the native engine can run, as drafter.kind is mtp"
            raise InvalidRequest("model", expected=expected, got=target.model_id, hint="leave drafter.kind out")
        model = plan.verifier["engine"]["model"]
        settings = (*as_settings("verifier", plan.verifier), *as_settings("draft", plan.draft))
        self._spec = ClusterSpec(model=model, draft_model=AUTO, draft_model_is_default=True, settings=settings)
        self._target = target
        self._progress = progress
        import_bytes = min(plan.verifier_mib, plan.draft_mib) << 20
        self._fetcher = PodFetcher(progress, may_download=plan.may_download(model), import_bytes=import_bytes)
        self.verifier_bytes = verifier_bytes(self._spec, target)
        # As on a machine where the verifier leaves just the memory of a draft pod.
        self._available = self.verifier_bytes + (plan.draft_mib << 20)

    def hidden_drafter(self) -> DraftChoice | None:
        return choose_hidden_drafter(self._spec, self._target, self._available, self._fetcher, self._progress)

    def draft_model(self) -> DraftChoice:
        return best_draft_model(self._spec, self._target, self._available, self._fetcher, self._progress)
