"""Pages that are made of something else: ``python -m documentation.generated`` writes them, ``--check`` compares.

- ``docs/configuration.md``, of the models in ``runtime/config``
- the Helm chart's values, their schema and README, of ``documentation/chart``
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from paceline.autoscaler.settings import AutoscalerConfig
from paceline.runtime.config import Closed, DraftConfig, RouterConfig, VerifierConfig

from documentation import chart

ROOT = Path(__file__).parent.parent
SERVICES: dict[str, type[Closed]] = {
    "verifier": VerifierConfig,
    "draft": DraftConfig,
    "router": RouterConfig,
    "autoscaler": AutoscalerConfig,
}
_CONFIGURATION = """\
Each service takes these fields from a YAML file (`--config`) and from `--set key=value`, which wins. `paceline up`
takes them for those it runs, with the service's name before them: `--set verifier.engine.kv_tokens=131072`. An unknown
field is an error."""
_MADE = "<!-- Made by `make pages`; edit what it is made of. -->\n"


def configuration() -> str:
    """Every setting of every service, with what it is, what it takes and its default."""
    parts = [
        _MADE,
        "# Configuration\n",
        f"{_CONFIGURATION}\n",
    ]
    for service, kind in SERVICES.items():
        parts.append(f"## {service}\n\n{' '.join((kind.__doc__ or '').split())}\n")
        parts.append("| field | what it is | takes | default |\n| --- | --- | --- | --- |")
        parts.append("\n".join(_rows(service, kind(), kind.model_json_schema())) + "\n")
    return "\n".join(parts)


def _rows(prefix: str, defaults: Closed, schema: dict[str, object]) -> Iterator[str]:
    fields: dict[str, object] = _at(schema, "properties")
    for name, field in type(defaults).model_fields.items():
        default, told = getattr(defaults, name), _at(fields, name)
        if isinstance(default, Closed):
            yield from _rows(f"{prefix}.{name}", default, default.model_json_schema())
            continue
        value = json.dumps(default, ensure_ascii=False)
        yield " | ".join([f"| `{prefix}.{name}`", _cell(field.description or ""), _takes(told), f"`{value}` |"])


def _at(schema: dict[str, object], name: str) -> dict[str, object]:
    found = schema[name]
    assert isinstance(found, dict), name
    return found


def _cell(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|")


def _takes(told: dict[str, object]) -> str:
    """What a field's JSON schema says of its values."""
    choices = told.get("anyOf")
    if isinstance(choices, list):
        return " or ".join(dict.fromkeys(_takes(each) for each in choices))
    if "enum" in told or "pattern" in told:
        names = told.get("enum") or re.findall(r"\w+", str(told["pattern"])) if "://" not in str(told) else ["a URL"]
        assert isinstance(names, list)
        return ", ".join(f"`{name}`" if name != "a URL" else name for name in names)
    words = {"integer": "whole number", "number": "number", "boolean": "`true`, `false`", "string": "text"}
    words |= {"array": "list", "null": "`null`", "object": "group"}
    kind = words[str(told.get("type", "object"))]
    bounds = [(" from {}", "minimum"), (" above {}", "exclusiveMinimum"), (" to {}", "maximum")]
    return kind + "".join(text.format(f"{told[name]:,}") for text, name in bounds if name in told)


PAGES: dict[str, Callable[[], str]] = {
    "docs/configuration.md": configuration,
    "deploy/helm/paceline/values.yaml": chart.values,
    "deploy/helm/paceline/values.schema.json": chart.schema,
    "deploy/helm/paceline/README.md": chart.readme,
}


def main(arguments: list[str]) -> int:
    """Write the pages, or with ``--check`` tell which are old; returns the exit code."""
    old = [name for name, make in PAGES.items() if _old(ROOT / name, make(), write="--check" not in arguments)]
    for name in old:
        sys.stdout.write(f"{name} {'is old; run `make pages`' if '--check' in arguments else 'written'}\n")
    return 1 if old and "--check" in arguments else 0


def _old(path: Path, text: str, *, write: bool) -> bool:
    if path.exists() and path.read_text(encoding="utf-8") == text:
        return False
    if write:
        path.write_text(text, encoding="utf-8")
    return True


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
