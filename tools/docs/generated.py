"""Generated files. ``python -m tools.docs.generated`` writes them; ``--check`` only compares.

- ``docs/configuration.md``, from the schemas in ``paceline.config``
- the Helm chart's values, schema and README, from ``tools/docs/chart.py``
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from paceline.config.base import StrictConfig
from paceline.config.draft import DraftConfig
from paceline.config.router import RouterConfig
from paceline.config.verifier import VerifierConfig
from paceline.scaling.autoscaler.settings import AutoscalerConfig

from tools.docs import chart

ROOT = Path(__file__).parents[2]
SERVICES: dict[str, type[StrictConfig]] = {
    "verifier": VerifierConfig,
    "draft": DraftConfig,
    "router": RouterConfig,
    "autoscaler": AutoscalerConfig,
}
_CONFIGURATION = """\
Each service takes these fields from a YAML file (`--config`) and from `--set key=value`, which wins. `paceline up`
takes them for the services it runs, prefixed with the service name: `--set verifier.engine.kv_tokens=131072`. An
unknown field is an error."""
_MADE = "<!-- Made by `make pages`; edit what it is made of. -->\n"


def configuration() -> str:
    """Render every setting of every service, with description, valid values and default."""
    parts = [
        _MADE,
        "# Configuration\n",
        f"{_CONFIGURATION}\n",
    ]
    for service, kind in SERVICES.items():
        parts.append(f"## {service}\n\n{' '.join((kind.__doc__ or '').split())}\n")
        parts.append("| field | description | values | default |\n| --- | --- | --- | --- |")
        parts.append("\n".join(_rows(service, kind(), kind.model_json_schema())) + "\n")
    return "\n".join(parts)


def _rows(prefix: str, defaults: StrictConfig, schema: dict[str, object]) -> Iterator[str]:
    fields: dict[str, object] = _at(schema, "properties")
    for name, field in type(defaults).model_fields.items():
        default, field_schema = getattr(defaults, name), _at(fields, name)
        if isinstance(default, StrictConfig):
            yield from _rows(f"{prefix}.{name}", default, default.model_json_schema())
            continue
        value = json.dumps(default, ensure_ascii=False)
        yield " | ".join(
            [f"| `{prefix}.{name}`", _cell(field.description or ""), _valid_values(field_schema), f"`{value}` |"]
        )


def _at(schema: dict[str, object], name: str) -> dict[str, object]:
    found = schema[name]
    assert isinstance(found, dict), name
    return found


def _cell(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|")


def _valid_values(field_schema: dict[str, object]) -> str:
    """Describe the valid values of a field from its JSON schema."""
    choices = field_schema.get("anyOf")
    if isinstance(choices, list):
        return " or ".join(dict.fromkeys(_valid_values(each) for each in choices))
    if "enum" in field_schema or "pattern" in field_schema:
        names = (
            field_schema.get("enum") or re.findall(r"\w+", str(field_schema["pattern"]))
            if "://" not in str(field_schema)
            else ["a URL"]
        )
        assert isinstance(names, list)
        return ", ".join(f"`{name}`" if name != "a URL" else name for name in names)
    words = {"integer": "whole number", "number": "number", "boolean": "`true`, `false`", "string": "text"}
    words |= {"array": "list", "null": "`null`", "object": "group"}
    kind = words[str(field_schema.get("type", "object"))]
    bounds = [(" from {}", "minimum"), (" above {}", "exclusiveMinimum"), (" to {}", "maximum")]
    return kind + "".join(text.format(f"{field_schema[name]:,}") for text, name in bounds if name in field_schema)


PAGES: dict[str, Callable[[], str]] = {
    "docs/configuration.md": configuration,
    "deploy/helm/paceline/values.yaml": chart.values,
    "deploy/helm/paceline/values.schema.json": chart.schema,
    "deploy/helm/paceline/README.md": chart.readme,
}


def main(arguments: list[str]) -> int:
    """Write the pages, or with ``--check`` list the stale ones. Returns the exit code."""
    old = [name for name, make in PAGES.items() if _is_stale(ROOT / name, make(), write="--check" not in arguments)]
    for name in old:
        sys.stdout.write(f"{name} {'is old; run `make pages`' if '--check' in arguments else 'written'}\n")
    return 1 if old and "--check" in arguments else 0


def _is_stale(path: Path, text: str, *, write: bool) -> bool:
    if path.exists() and path.read_text(encoding="utf-8") == text:
        return False
    if write:
        path.write_text(text, encoding="utf-8")
    return True


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
