"""The configuration reference, from the services' schemas."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

from paceline.config.base import StrictConfig
from paceline.config.draft import DraftConfig
from paceline.config.learner import LearnerConfig
from paceline.config.router import RouterConfig
from paceline.config.verifier import VerifierConfig
from paceline.scaling.autoscaler.settings import AutoscalerConfig

from tools.docs.markdown import page, prose, table

SERVICES: dict[str, type[StrictConfig]] = {
    "verifier": VerifierConfig,
    "draft": DraftConfig,
    "router": RouterConfig,
    "learner": LearnerConfig,
    "autoscaler": AutoscalerConfig,
}
_INTRODUCTION = """\
Each service takes these fields from a YAML file (`--config`) and from `--set key=value`, which wins. `paceline up`
takes them for the services it runs, prefixed with the service name: `--set verifier.engine.kv_tokens=131072`. An
unknown field is an error."""
_TYPE_NAMES = {
    "integer": "integer",
    "number": "number",
    "boolean": "`true`, `false`",
    "string": "string",
    "array": "list",
    "null": "`null`",
    "object": "mapping",
}
_BOUNDS = {"minimum": "from", "exclusiveMinimum": "above", "maximum": "to"}


def render() -> str:
    parts = [_INTRODUCTION]
    for service, schema in SERVICES.items():
        parts += [f"## {service}", prose(" ".join((schema.__doc__ or "").split()))]
        parts.append(table(("field", "description", "values", "default"), _rows(service, schema())))
    return page("Configuration", *parts)


def _rows(prefix: str, defaults: StrictConfig) -> Iterator[tuple[str, ...]]:
    properties = defaults.model_json_schema()["properties"]
    for name, field in type(defaults).model_fields.items():
        default = getattr(defaults, name)
        if isinstance(default, StrictConfig):
            yield from _rows(f"{prefix}.{name}", default)
        else:
            shown = json.dumps(default, ensure_ascii=False)
            yield f"`{prefix}.{name}`", prose(field.description or ""), _valid_values(properties[name]), f"`{shown}`"


def _valid_values(schema: dict[str, Any]) -> str:
    """Describe the valid values of a field from its JSON schema."""
    if "anyOf" in schema:
        return " or ".join(dict.fromkeys(map(_valid_values, schema["anyOf"])))
    if "://" in schema.get("pattern", ""):
        return "a URL"
    if "enum" in schema or "pattern" in schema:
        return ", ".join(f"`{name}`" for name in schema.get("enum") or re.findall(r"\w+", schema["pattern"]))
    bounds = (f" {word} {schema[key]:,}" for key, word in _BOUNDS.items() if key in schema)
    return _TYPE_NAMES[schema.get("type", "object")] + "".join(bounds)
