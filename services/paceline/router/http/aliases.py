"""Deprecated keys of JSON responses. They are sent alongside their replacements, since clients cannot be warned."""

from collections.abc import Mapping
from typing import Any

# Old key -> current key.
MODEL_KEYS = {"targets": "verifiers"}  # in a model's "paceline" object
ROUND_COUNTER_KEYS = {  # in "stats.rounds" of /internal/status
    "target_opens": "verifier_opens",
    "target_resyncs": "verifier_resyncs",
    "targets_lost": "verifiers_lost",
}


def with_aliases(values: Mapping[str, Any], aliases: Mapping[str, str]) -> dict[str, Any]:
    return {**values, **{old: values[new] for old, new in aliases.items() if new in values}}
