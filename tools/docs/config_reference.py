"""The two configuration pages, from the services' schemas."""

import json
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from paceline.autoscaler.kubernetes.settings import AutoscalerConfig
from paceline.common.config.base import StrictConfig
from paceline.common.config.draft import DraftConfig
from paceline.common.config.learner import LearnerConfig
from paceline.common.config.router import RouterConfig
from paceline.common.config.verifier import VerifierConfig
from paceline.engine.loader.cache_folder import cache_root
from paceline.local.cache import CacheSection

from tools.docs.markdown import enumeration, page, prose, table

SERVICES: dict[str, type[StrictConfig]] = {
    "verifier": VerifierConfig,
    "draft": DraftConfig,
    "router": RouterConfig,
    "learner": LearnerConfig,
    "autoscaler": AutoscalerConfig,
}
SECTIONS: dict[str, type[StrictConfig]] = {**SERVICES, "cache": CacheSection}
COMMON_KEYS = {
    "Models and memory": (
        "verifier.engine.model",
        "verifier.engine.weights",
        "verifier.engine.context_length",
        "verifier.engine.kv_tokens",
        "verifier.engine.threads",
        "verifier.engine.name",
        "verifier.engine.vllm.args",
        "draft.engine.model",
        "draft.target",
    ),
    "Access": (
        "router.http_host",
        "router.http_port",
        "router.grpc_port",
        "router.api_keys_file",
        "router.http_origins",
    ),
    "Requests": (
        "router.max_sessions",
        "router.max_tokens_limit",
        "router.request_timeout_s",
        "router.default_draft_tokens",
        "router.reasoning_format",
    ),
    "Caches and records": (
        "verifier.cache.memory_bytes",
        "cache.folder",
        "cache.redis",
        "router.audit.folder",
        "router.content",
        "router.telemetry.otlp_endpoint",
    ),
}
_COMMON_INTRODUCTION = """\
Most deployments need only the settings on this page. The others are [advanced](advanced-settings.md).

`paceline serve` reads settings from a [YAML file](files.md#yaml) and from `--set`, which takes precedence. An unknown
key is an error.

```yaml
# paceline.yaml
verifier:
  engine:
    kv_tokens: 131072
```

```sh
paceline serve --config paceline.yaml --set router.max_sessions=64
```

`paceline serve` chooses `draft.engine.model`, `draft.target` and `verifier.engine.name` unless you set them. A service
that you start by itself takes its keys without its name, as in `--set max_sessions=64`, and has no `cache` section."""
_ADVANCED_INTRODUCTION = """\
Start with [Configuration](configuration.md), which has the common settings and shows how to set them. This page lists
the others. Put a section's name before its keys, as in `router.credit`. Keys that sections share come last."""
_HEADER = ("key", "description", "default")
_TYPE_NAMES = {
    "integer": "integer",
    "number": "number",
    "boolean": "`true`, `false`",
    "string": "string",
    "array": "list",
    "null": "`null`",
    "object": "mapping",
}
_BOUNDS = {"minimum": "from", "exclusiveMinimum": "above", "maximum": "to", "exclusiveMaximum": "and below"}


class _Row(NamedTuple):
    key: str
    description: str
    default: str


def common() -> str:
    rows = {row.key: row for section, schema in SECTIONS.items() for row in _rows(schema(), f"{section}.")}
    parts = [_COMMON_INTRODUCTION]
    for topic, keys in COMMON_KEYS.items():
        parts += [f"## {topic}", table(_HEADER, (rows[f"`{key}`"] for key in keys))]
    return page("Configuration", *parts)


def advanced() -> str:
    common_keys = {key for keys in COMMON_KEYS.values() for key in keys}
    sections_by_row: dict[_Row, list[str]] = {}
    for section, schema in SECTIONS.items():
        for row in _rows(schema()):
            if f"{section}.{row.key.strip('`')}" not in common_keys:
                sections_by_row.setdefault(row, []).append(section)
    rows_by_heading: dict[str, list[_Row]] = {section: [] for section in SECTIONS}
    for row, sections in sections_by_row.items():
        rows_by_heading.setdefault(enumeration(sections), []).append(row)
    parts = [_ADVANCED_INTRODUCTION]
    for heading, rows in rows_by_heading.items():
        parts.append(f"## {heading}")
        if heading in SECTIONS:
            parts.append(prose(" ".join((SECTIONS[heading].__doc__ or "").split())))
        parts.append(table(_HEADER, _merge_alike(rows)))
    return page("Advanced settings", *parts)


def _merge_alike(rows: list[_Row]) -> list[_Row]:
    """Give keys that differ only in their names one row."""
    keys: dict[_Row, list[str]] = {}
    for row in rows:
        keys.setdefault(row._replace(key=""), []).append(row.key)
    return [row._replace(key=", ".join(names)) for row, names in keys.items()]


def _rows(defaults: StrictConfig, prefix: str = "") -> Iterator[_Row]:
    properties = defaults.model_json_schema()["properties"]
    for name, field in type(defaults).model_fields.items():
        default = getattr(defaults, name)
        if isinstance(default, StrictConfig):
            yield from _rows(default, f"{prefix}{name}.")
        else:
            shown = json.dumps(default, ensure_ascii=False).replace(str(cache_root()), "$PACELINE_HOME")
            yield _Row(
                key=f"`{prefix}{name}`",
                description=_description(field.description or "", _valid_values(properties[name]), default),
                default=f"`{shown}`",
            )


def _description(text: str, values: str, default: object) -> str:
    """Add the valid values, except what the default shows: the type, and that null is allowed."""
    if default is None:
        values = values.removesuffix(" or `null`")
    return prose(text) if values in _TYPE_NAMES.values() else f"{prose(text)} \\[{values}]"


def _valid_values(schema: dict[str, Any]) -> str:
    """Describe the valid values of a field from its JSON schema."""
    if "anyOf" in schema:
        return " or ".join(dict.fromkeys(map(_valid_values, schema["anyOf"])))
    if "://" in schema.get("pattern", ""):
        return "a URL"
    if "enum" in schema or "pattern" in schema:
        names = schema.get("enum") or re.findall(r"\w+", schema["pattern"])
        return ", ".join(f"`{name}`" if name else '`""`' for name in names)
    bounds = (f" {word} {schema[key]:,}" for key, word in _BOUNDS.items() if key in schema)
    return _TYPE_NAMES[schema.get("type", "object")] + "".join(bounds)
