"""Checks and locates the head that vLLM's ``--speculative-config`` asks for. This module does not import vLLM."""

import json
from collections.abc import Mapping
from typing import Any

from paceline.common.types.errors import InvalidRequest
from paceline.common.types.params import MAX_DRAFT_TOKENS
from paceline.common.types.workers import HeadInfo
from paceline.engine.loader import resolver
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.resolver import LocalModel, Progress

FIELD = "--speculative-config"
METHODS = ("mtp", "eagle", "eagle3", "dspark", "dflash", "dfly")
_WITH_OWN_CHECKPOINT = ("eagle", "eagle3", "dflash")
# The only supported value of these options, with the reason or the alternative.
_FIXED: dict[str, tuple[object, str]] = {
    "enable_adaptive_verification": (False, "the host would not know which rows to sample"),
    "rejection_sample_method": ("standard", "a draft is accepted only if it equals the target's sample"),
    "draft_sample_method": ("greedy", "a head does not see the request's temperature"),
    "prefill_context_kv_only": (False, "the head would never draft"),
    "num_speculative_tokens_per_batch_size": (None, "Paceline derives it from the sizes of the CUDA graphs"),
    "revision": (None, "write the model as owner/name@revision"),
    "subfolder": (None, "set the model to that folder"),
}


def checked_options(given: object, shorthands: Mapping[str, object]) -> dict[str, Any] | None:
    """Merge the configuration with the ``--spec-*`` arguments. Raises InvalidRequest, naming what is not supported."""
    if not isinstance(given, dict | None):
        raise InvalidRequest(FIELD, expected="a JSON object", got=given)
    options = {key.replace("-", "_"): value for key, value in (given or {}).items() if value is not None}
    for key, value in shorthands.items():
        if value is not None and options.setdefault(key, value) != value:
            raise InvalidRequest(f"{FIELD}.{key}", expected="one value", got=[options[key], value])
    if not options:
        return None
    if options.get("method") not in METHODS:
        expected, hint = f"one of {', '.join(METHODS)}", "other drafters run on draft workers"
        raise InvalidRequest(f"{FIELD}.method", expected=expected, got=options.get("method"), hint=hint)
    for key, (supported, hint) in _FIXED.items():
        if options.get(key, supported) != supported:
            raise InvalidRequest(f"{FIELD}.{key}", problem="this option cannot be set for a head", hint=hint)
    count, model = options.get("num_speculative_tokens", 1), options.get("model")
    if type(count) is not int or not 1 <= count <= MAX_DRAFT_TOKENS:
        raise InvalidRequest(f"{FIELD}.num_speculative_tokens", expected=f"1 to {MAX_DRAFT_TOKENS}", got=count)
    if not isinstance(model, str) and (model is not None or options["method"] in _WITH_OWN_CHECKPOINT):
        raise InvalidRequest(f"{FIELD}.model", expected="the head's folder or Hugging Face id", got=model)
    return options


def locate(
    options: Mapping[str, Any], target: LocalModel, progress: Progress | None = None
) -> tuple[dict[str, Any], HeadInfo]:
    """Fetch a head that has its own checkpoint. Return the options with its folder, and the head's identity."""
    try:
        model = resolver.resolve(options["model"], progress) if "model" in options else target
    except InvalidRequest as error:
        raise error.renamed(f"{FIELD}.model") from error
    located = {key: value for key, value in options.items() if key != "model"}
    if model.folder.samefile(target.folder):
        return located, HeadInfo(f"{target.model_id}-{options['method']}", fingerprint(target.folder))
    return located | {"model": str(model.folder)}, HeadInfo(model.model_id, fingerprint(model.folder))


def cache_facts(options: Mapping[str, Any], info: HeadInfo) -> tuple[object, ...]:
    """Return what decides the contents of a head's KV pages, which its location and the batch size do not."""
    ignored = {"model", "num_speculative_tokens_per_batch_size"}
    return info.fingerprint, json.dumps({key: options[key] for key in options.keys() - ignored}, sort_keys=True)
