"""The fields of Ollama, llama.cpp, SGLang and hosted providers, which their clients forward to any server.

``docs/api.md`` lists them, and a test checks it against this code.
"""

from collections.abc import Mapping, Set
from dataclasses import dataclass, field
from typing import Any

from paceline.common.types.errors import InvalidRequest
from paceline.router.http.fields import NeutralValues, is_one_of
from paceline.router.validation import UNKNOWN_FIELD_HINT, UNKNOWN_PARAMETER, check_count

INERT = frozenset({
    # They say how to load, cache, route or report.
    "backend_sampling", "cache_prompt", "chat_id", "draft_model", "drop_params", "f16_kv", "id_slot", "keep_alive",
    "low_vram", "main_gpu", "n_cache_reuse", "n_ctx", "n_discard", "n_keep", "num_batch", "num_ctx", "num_gpu",
    "num_keep", "num_thread", "numa", "provider", "return_progress", "rid", "route", "stream_reasoning", "timeout",
    "timings_per_token", "ttl", "usage", "use_mlock", "use_mmap",
    # They tune a sampler that ``TURNED_OFF`` requires to be off.
    "dry_allowed_length", "dry_base", "dry_penalty_last_n", "dry_sequence_breakers", "dynatemp_exponent",
    "mirostat_eta", "mirostat_tau", "xtc_threshold",
})  # fmt: skip
TURNED_OFF: NeutralValues = {
    "dry_multiplier": (0,),
    "dynatemp_range": (0,),
    "lora": ([],),
    "min_keep": (0, 1),
    "mirostat": (0,),
    "n_probs": (0,),
    "plugins": ([],),
    "safe_prompt": (False,),
    "separate_reasoning": (True,),
    "tfs_z": (1,),
    "top_a": (0,),
    "top_n_sigma": (-1, 0),
    "transforms": ([],),
    "typ_p": (1,),
    "typical_p": (1,),
    "xtc_probability": (0,),
}
RENAMED = {
    "json_schema": "guided_json",
    "max_new_tokens": "max_tokens",
    "min_new_tokens": "min_tokens",
    "n_cmpl": "n",
    "n_predict": "max_tokens",
    "no_stop_trim": "include_stop_str_in_output",
    "num_predict": "max_tokens",
    "random_seed": "seed",
    "regex": "guided_regex",
    "repeat_penalty": "repetition_penalty",
    "stop_sequences": "stop",
}
NESTED, FORMAT, THINK, PENALTY_WINDOW = "options", "format", "think", "repeat_last_n"
FOREIGN_FIELDS = INERT | TURNED_OFF.keys() | RENAMED.keys() | {NESTED, FORMAT, THINK, PENALTY_WINDOW}
_NO_PENALTIES = {"repetition_penalty": 1, "presence_penalty": 0, "frequency_penalty": 0}
_WHOLE_CONTEXT = -1


class Origins(dict[str, str]):
    """The client's path of each field, by our name for it."""

    def client_field(self, path: str) -> str:
        name, dot, rest = path.partition(".")
        return self.get(name, name) + dot + rest


@dataclass(slots=True)
class OwnBody:
    """A body with our names for its fields. Any that have none are left for ``FieldFilter``."""

    values: dict[str, Any] = field(default_factory=dict)
    origins: Origins = field(default_factory=Origins)

    def set(self, name: str, value: object, origin: str) -> None:
        if self.values.get(name) is None:
            self.values[name] = value
            self.origins[name] = origin
        elif value is not None and value != self.values[name]:
            expected = f"a value that agrees with {self.origins.client_field(name)}"
            raise InvalidRequest(origin, expected=expected, got=value)


def translate_foreign(body: Mapping[str, Any], own_names: Set[str], *, ignores_unknown: bool) -> OwnBody:
    """Raises InvalidRequest if two names of one option disagree, or if a missing feature is turned on."""
    if FOREIGN_FIELDS.isdisjoint(body):
        return OwnBody(dict(body))
    own = OwnBody()
    for origin, name, value in _flattened(body):
        if name in INERT or (name in FOREIGN_FIELDS and value is None):
            continue
        if name in TURNED_OFF and is_one_of(value, TURNED_OFF[name]):
            continue
        if name in TURNED_OFF and not ignores_unknown:
            problem = "this feature of another server is not implemented"
            raise InvalidRequest(origin, problem=problem, hint=UNKNOWN_FIELD_HINT, code=UNKNOWN_PARAMETER)
        own_name, own_value = _equivalent(name, value)
        if own_name in own_names:
            own.set(own_name, own_value, origin)
        elif not (name == FORMAT and value == ""):
            own.set(name, value, origin)
    _apply_penalty_window(own.values)
    return own


def _flattened(body: Mapping[str, Any]) -> list[tuple[str, str, Any]]:
    """Return the path, name and value of each field, including those in Ollama's ``options``."""
    options = body.get(NESTED)
    check_count("body", len(body))
    if not isinstance(options, dict):
        return [(name, name, value) for name, value in body.items()]
    check_count(NESTED, len(options))
    fields = [(name, name, value) for name, value in body.items() if name != NESTED]
    return fields + [(f"{NESTED}.{name}", name, value) for name, value in options.items()]


def _equivalent(name: str, value: object) -> tuple[str, object]:
    if name == THINK:
        return "enable_thinking" if isinstance(value, bool) else "reasoning_effort", value
    if name == FORMAT and value != "":
        return "guided_json", {"type": "object"} if value == "json" else value
    return RENAMED.get(name, name), value


def _apply_penalty_window(values: dict[str, Any]) -> None:
    """Our penalties count all earlier tokens, so another window has no equivalent while one of them is on."""
    if PENALTY_WINDOW not in values:
        return
    window = values[PENALTY_WINDOW]
    if window == 0:
        values |= _NO_PENALTIES
    if window == _WHOLE_CONTEXT or all(values.get(name) in (None, off) for name, off in _NO_PENALTIES.items()):
        del values[PENALTY_WINDOW]
