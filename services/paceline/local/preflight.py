"""Downloads a local cluster's models and checks them, before any process starts."""

import threading
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress

from paceline.common.config.common import EngineConfig
from paceline.common.types.errors import PacelineError
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.engine.kv_cache.host_memory import available_bytes
from paceline.engine.loader import resolver
from paceline.engine.loader.checkpoint.model_files import CONFIG, read_json
from paceline.engine.loader.checkpoint.model_types import KNOWN_MODEL_TYPES
from paceline.engine.loader.footprint import footprint
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.names import is_fake
from paceline.engine.loader.tokenizer import tokenizer_files
from paceline.text.codec import vocabularies_differ

_MAX_USEFUL_DRAFT_SHARE = 0.5


def locate_models(names: Iterable[str], progress: resolver.Progress) -> dict[str, resolver.LocalModel]:
    """The models by name, whose weights may be pending. Fake models have no files and are left out."""
    real = [name for name in names if not is_fake(name)]
    for name in real[1:]:  # their turn may come only after a long download or conversion
        resolver.check_local_gguf(name)
    return {name: resolver.locate(name, progress, memory_bytes=available_bytes()) for name in real}


def fetch_weights(
    located: Mapping[str, resolver.LocalModel], native: Collection[str], progress: resolver.Progress
) -> dict[str, resolver.LocalModel]:
    """Download pending weights, unless the native engine cannot run one of the models named in ``native``."""
    for name, model in located.items():
        if name in native and (model.pending is not None or not _is_known_family(model)):
            resolver.check_architecture(model, progress)
    fetched = {}
    for name, model in located.items():
        fetched[name] = resolver.fetch_weights(model, progress)
        progress(f"model {name}: on disk")
        if name in native and model.gguf is not None:
            threading.Thread(target=_hash_ahead, args=(model,), name="fingerprint", daemon=True).start()
    return fetched


def _hash_ahead(model: resolver.LocalModel) -> None:
    """Fill the cache of fingerprints while the draft is prepared and the workers start. They wait for the result."""
    with suppress(PacelineError, OSError):  # the worker reports it
        fingerprint(model.folder)


def _is_known_family(model: resolver.LocalModel) -> bool:
    """The check takes seconds, so a model on disk is spared it if its family is known to run."""
    if model.gguf is not None:  # its header has been checked
        return True
    model_type = read_json(model.folder / CONFIG).get("model_type")
    return not isinstance(model_type, str) or model_type in KNOWN_MODEL_TYPES  # the loader reports a missing one


def needs_translation(draft: str, target: str, fetched: Mapping[str, resolver.LocalModel]) -> bool:
    """Whether two models' vocabularies differ. Raises InvalidRequest if a tokenizer cannot be read."""
    draft_files, target_files = (
        tokenizer_files(fetched[name].folder) if name in fetched else fake_tokenizer_files() for name in (draft, target)
    )
    return vocabularies_differ(draft_files, target_files)


def warn_about_large_draft(
    draft: EngineConfig, target: EngineConfig, located: Mapping[str, resolver.LocalModel], progress: resolver.Progress
) -> None:
    """Warn if a quantised copy of the target would draft for it, but is hardly smaller."""
    if draft.model != target.model or draft.model not in located or not draft.weights:
        return
    sizes = [footprint(located[engine.model], engine.dtype, engine.weights).weights for engine in (draft, target)]
    if sizes[0] > _MAX_USEFUL_DRAFT_SHARE * sizes[1]:
        share = f"{sizes[0] / sizes[1]:.0%} of the target's size"
        progress(f"warning: the {draft.weights} draft model is {share}, so it will gain little; use a smaller model")
