"""The outcome of ``--draft-model auto``, and the changes to a specification that each kind of outcome makes."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from paceline.common.types.errors import PacelineError
from paceline.engine.loader import resolver
from paceline.engine.loader.resolver import LocalModel, Progress
from paceline.local import catalogue
from paceline.local.drafter_trial import Expectation
from paceline.local.spec import NO_MODEL, ClusterSpec, Configurations

DESCRIPTIONS: dict[catalogue.DraftKind, str] = {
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
    expectation: Expectation | None = None  # by which that drafter's speed is judged
    speedup: float = 1.0  # estimated, of a draft model on a CPU


def without_draft_model(spec: ClusterSpec) -> ClusterSpec:
    """Also drops the settings of the draft's engine, which on their own would load the default model."""
    return replace(spec, draft_model=NO_MODEL, draft_weights=None, settings=(*spec.settings, "draft.engine=null"))


def own_head_summary(method: str, none_option: str) -> str:
    return f"the checkpoint's own {method} head, and lookups; {none_option} starts without it"


def with_draft_model(spec: ClusterSpec, model: LocalModel, summary: str, catalogue_model: str) -> DraftChoice:
    """Given the folder, the workers neither wait for the hub nor download a newer revision."""
    folder = str((model.adapter or model.folder).absolute())
    spec = replace(spec, draft_model=folder)
    model_id = Configurations(spec).engines()["draft"].model_id or model.model_id
    settings = (f"draft.engine.model_id={json.dumps(model_id)}", *spec.settings)
    return DraftChoice(replace(spec, settings=settings), summary, {folder: model}, catalogue_model)


def merged_adapter(adapter: Path | None, progress: Progress) -> LocalModel | None:
    if adapter is None:
        return None
    try:
        return resolver.resolve(str(adapter), progress)
    except (PacelineError, OSError) as error:
        progress(f"draft: skipping {adapter.name}: {error}")
        return None


def lookups_only(spec: ClusterSpec, reason: str) -> DraftChoice:
    unused = "; --draft-weights has no effect" if spec.draft_weights else ""
    return DraftChoice(without_draft_model(spec), f"lookups only, since {reason}{unused}")
