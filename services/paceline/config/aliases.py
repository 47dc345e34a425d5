"""Deprecated configuration keys and environment variables.

An old name keeps working and warns once. Giving a key under two of its names is an error.
"""

import os
from collections.abc import Mapping, Sequence
from typing import Any

from paceline.types.deprecation import warn_renamed
from paceline.types.errors import Described, InvalidRequest

# Scope -> old dotted key -> new dotted key. Only the last component may differ.
CONFIG_KEYS: dict[str, dict[str, str]] = {
    "cluster": {"target": "verifier"},  # the sections of `paceline serve`
    "verifier": {"leave_s": "drain_timeout_s", "answer_gap_ms": "target_itl_ms"},
    "draft": {"leave_s": "drain_timeout_s", "continuation.without": "continuation.excluded_tenants"},
    "router": {
        "targets": "verifiers",
        "verify_deadline_ms": "heartbeat_timeout_ms",
        "silence_ms": "heartbeat_timeout_ms",
        "leave_s": "drain_timeout_s",
        "http_names": "http_allowed_hosts",
        "audit.on_trouble": "audit.on_write_error",
    },
    "autoscaler": {"goals.settle_s": "goals.scale_down_window_s", "goals.blind_s": "goals.metrics_timeout_s"},
    "scenario": {  # the input of `paceline simulate`
        "goals.settle_s": "goals.scale_down_window_s",
        "goals.blind_s": "goals.metrics_timeout_s",
        "patience_s": "queue_timeout_s",
        "workload.answer_tokens": "workload.output_tokens",
    },
}

# New variable -> (old variable, old value -> new value). Any other old value selected the default.
ENVIRONMENT_VARIABLES: dict[str, tuple[str, dict[str, str]]] = {
    "PACELINE_KERNELS": ("PACELINE_NATIVE", {"0": "torch"}),
}


def rename_keys(scope: str, values: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return nested ``values`` with deprecated keys renamed. The input is not modified."""
    given_as: dict[str, str] = {}

    def rename(group: Mapping[str, Any], path: list[str], old: str, new: str) -> Mapping[str, Any]:
        key, *rest = path
        if key not in group:
            return group
        if rest:
            return {**group, key: rename(group[key], rest, old, new)} if isinstance(group[key], Mapping) else group
        new_key = new.rpartition(".")[2]
        if new_key in group:
            raise _conflict(old, given_as.get(new, new), new)
        given_as[new] = old
        warn_renamed("configuration key", old, new)
        return {new_key if name == key else name: value for name, value in group.items()}

    for old, new in CONFIG_KEYS.get(scope, {}).items():
        values = rename(values, old.split("."), old, new)
    return values


def rename_overrides(scope: str, overrides: Sequence[str], *, prefix: str = "") -> list[str]:
    """Return ``dotted.key=value`` overrides with deprecated keys renamed. Messages put ``prefix`` before a key."""
    given_as: dict[str, str] = {}
    used: dict[str, str] = {}
    renamed = []
    for override in overrides:
        key, separator, value = override.partition("=")
        new_key = key
        for old, new in CONFIG_KEYS.get(scope, {}).items():
            if key == old or key.startswith(f"{old}."):
                new_key = new + key.removeprefix(old)
                used[old] = new
        if given_as.setdefault(new_key, key) != key:
            raise _conflict(prefix + key, prefix + given_as[new_key], prefix + new_key)
        renamed.append(new_key + separator + value)
    for old, new in used.items():
        warn_renamed("configuration key", prefix + old, prefix + new)
    return renamed


def getenv(name: str) -> str:
    """Read a variable of ``ENVIRONMENT_VARIABLES`` under either of its names. Empty means unset."""
    old, translations = ENVIRONMENT_VARIABLES[name]
    value = os.environ.get(name, "")
    old_value = os.environ.get(old, "")
    if value or not old_value:  # the last release ignored the old variable, so both may be set
        return value
    value = translations.get(old_value, "")
    warn_renamed("environment variable", f"{old}={old_value}", f"{name}={value}" if value else name)
    return value


def _conflict(first: str, second: str, new: str) -> InvalidRequest:
    return InvalidRequest(
        new, expected="one name for this setting", got=Described(f"{first} and {second}"), hint=f"keep only {new}"
    )
