"""Writes the public surface of a source tree as JSON: ``python -m tools.compat.record TREE OUTPUT``.

The tree is imported, so record one tree per process. Definitions are found by name, because releases differ in layout.
"""

import dataclasses
import importlib
import inspect
import json
import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

import click
import yaml
from pydantic import BaseModel
from pydantic_core import to_jsonable_python

from tools.compat.commands import Delegated, program_flags, run_cli, run_until_parsing

ENGINE_PROCESS = "paceline.verifier.delegating.process.__main__"  # only a verifier starts it, and it has no flags
CONFIG_CLASSES = {
    "verifier": "VerifierConfig",
    "draft": "DraftConfig",
    "router": "RouterConfig",
    "cache": "CacheSection",
    "autoscaler": "AutoscalerConfig",
}


class SourceTree:
    """A checkout. Methods that import from it need its packages to come first on ``sys.path``."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.package_roots = [root / "services", root / "clients" / "python"]
        self.sources = {
            ".".join(path.relative_to(folder).with_suffix("").parts): path.read_text(encoding="utf-8")
            for folder in self.package_roots
            for path in sorted(folder.rglob("*.py"))
        }
        documents = [root / "README.md", *root.glob("docs/**/*.md"), *root.glob("deploy/**/*.yaml")]
        self.documentation = "\n".join(path.read_text(encoding="utf-8") for path in documents)

    def _modules_matching(self, pattern: str) -> list[str]:
        return [name for name, source in self.sources.items() if re.search(pattern, source, re.MULTILINE)]

    def _find_all(self, pattern: str, package: str = "paceline") -> list[Any]:
        sources = (source for name, source in self.sources.items() if name.startswith(package))
        return sorted({match for source in sources for match in re.findall(pattern, source, re.MULTILINE)})

    def config_keys(self) -> dict[str, dict[str, Any]]:
        """Return the dotted keys of each service, with a value that the key accepted."""
        return {
            service: dict(_model_keys(getattr(importlib.import_module(module), name)))
            for service, name in CONFIG_CLASSES.items()
            for module in self._modules_matching(rf"^class {name}\(")
        }

    def environment_variables(self) -> list[str]:
        return self._find_all(r'"(PACELINE_[A-Z_]+)"')

    def routes(self) -> list[str]:
        """Return the router's fixed HTTP routes, as "METHOD path"."""
        tuples = self._find_all(r'\("(GET|POST)", "(/[^"]*)"', "paceline.router")
        tuples += [("GET", path) for path in self._find_all(r'"(/metrics[/\w]*)"', "paceline.router")]
        tuples += self._find_all(r'"(GET|POST) (/v1/[^" ]*)"', "paceline.router")
        objects = self._find_all(r'Route\("(/[^"]*)".*methods=\["(\w+)"\]', "paceline.router")
        return sorted([f"{method} {path}" for method, path in tuples] + [f"{verb} {path}" for path, verb in objects])

    def telemetry_names(self) -> list[str]:
        """Return the names of Prometheus and OTLP metrics, spans and span attributes."""
        names = set(self._find_all(r'"(vllm:\w+)"', "paceline.telemetry"))
        names.update(self._find_all(r'^[A-Z_]+ = "((?:paceline|gen_ai)\.[\w.]+)"', "paceline.telemetry"))
        for module in self._modules_matching(r"^METRICS: "):
            names.update(importlib.import_module(module).METRICS)
        return sorted(names)

    def helm_values(self) -> list[str]:
        path = self.root / "deploy/helm/paceline/values.yaml"
        return sorted(_dotted_keys(yaml.safe_load(path.read_text(encoding="utf-8")))) if path.exists() else []

    def extras(self) -> list[str]:
        project = tomllib.loads((self.root / "pyproject.toml").read_text(encoding="utf-8"))["project"]
        return sorted(project["optional-dependencies"])

    def entry_points(self) -> list[str]:
        """Return the runnable packages, and the runnable modules that the documentation or the chart names."""
        return [
            name.removesuffix(".__main__")
            for name in self._modules_matching(r'^if __name__ == "__main__"')
            if name != ENGINE_PROCESS and (name.endswith(".__main__") or name in self.documentation)
        ]

    def imports(self) -> dict[str, list[str]]:
        """Return the names in the gRPC stubs and those that the documentation imports, by module."""
        found: dict[str, set[str]] = {}
        for module, names in re.findall(r"from (paceline[\w.]*) import ([\w, ]+)", self.documentation):
            found.setdefault(module, set()).update(re.findall(r"\w+", names))
        for module in self.sources:
            if module.startswith("paceline.v1.") and "_pb2" in module:
                members = vars(importlib.import_module(module))
                found[module] = {name for name in members if re.match(r"[A-Z][a-z]|add_", name)}
        return {module: sorted(names) for module, names in sorted(found.items())}

    def commands(self) -> dict[str, list[str]]:
        """Return the flags of each command line, each followed by sample values."""
        found = dict(_click_commands(importlib.import_module("paceline.cli.main").paceline, "paceline"))
        for module in self.entry_points():
            found.update(program_flags(run_until_parsing(module).parser, f"python -m {module}"))
        return found


def _model_keys(model: type[BaseModel], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, field in model.model_fields.items():
        options = get_args(field.annotation) if type(None) in get_args(field.annotation) else (field.annotation,)
        groups = [option for option in options if isinstance(option, type) and issubclass(option, BaseModel)]
        if groups:
            yield from _model_keys(groups[0], f"{prefix}{name}.")
        elif field.annotation is str and (field.default_factory or field.is_required()):
            yield prefix + name, "sample"  # a computed default may be a path on this machine
        else:
            yield prefix + name, to_jsonable_python(field.get_default(call_default_factory=True), fallback=lambda _: 1)


def _dotted_keys(values: dict[str, Any], prefix: str = "") -> Iterator[str]:
    for key, value in values.items():
        if isinstance(value, dict) and value:
            yield from _dotted_keys(value, f"{prefix}{key}.")
        else:
            yield prefix + key


def _click_commands(command: click.Command, path: str) -> Iterator[tuple[str, list[str]]]:
    if command.context_settings.get("ignore_unknown_options"):
        delegated = run_cli([*path.split()[1:], "--help"])
        if isinstance(delegated, Delegated):  # otherwise it is a stub that refuses a former command
            yield from program_flags(run_until_parsing(delegated.module).parser, path)
        return
    flags = [
        flag + " 1" * (0 if option.is_flag or option.count else option.nargs)
        for option in command.params
        if isinstance(option, click.Option) and not option.hidden
        for flag in (*option.opts, *option.secondary_opts)
    ]
    yield path, flags
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            assert subcommand is not None
            yield from _click_commands(subcommand, f"{path} {name}")


def sdk_surface() -> dict[str, dict[str, list[str]]]:
    """Return the SDK's classes with their public members, and the parameters of each constructor and method."""
    sdk = importlib.import_module("paceline_client")
    surface: dict[str, dict[str, list[str]]] = {"sdk_members": {}, "sdk_keywords": {}, "sdk_positional": {}}
    for name in sdk.__all__:
        cls = getattr(sdk, name)
        members = class_members(cls)
        surface["sdk_members"][name] = members
        for member in ("__init__", *members):
            function = getattr(cls, member, None)
            # Users receive streams from a client and never construct them.
            if not inspect.isfunction(function) or (member == "__init__" and name.endswith("Stream")):
                continue
            parameters = list(inspect.signature(function).parameters.values())[1:]
            keywords = [p.name for p in parameters if p.kind in (p.POSITIONAL_OR_KEYWORD, p.KEYWORD_ONLY)]
            if keywords:
                surface["sdk_keywords"][f"{name}.{member}"] = keywords
            if positional := [p.name for p in parameters if p.kind is p.POSITIONAL_OR_KEYWORD]:
                surface["sdk_positional"][f"{name}.{member}"] = positional
    return surface


def class_members(cls: type) -> list[str]:
    """Return the public attributes, fields and TypedDict keys that the SDK itself defines on a class."""
    own_classes = [base for base in cls.__mro__ if base.__module__.startswith("paceline_client")]
    names = {name for base in own_classes for name in (*vars(base), *inspect.get_annotations(base))}
    if dataclasses.is_dataclass(cls):
        names.update(field.name for field in dataclasses.fields(cls))
    return sorted(name for name in names if not name.startswith("_"))


def _to_json(surface: dict[str, Any]) -> str:
    """Format with one command, class or service per line."""

    def section(value: Any) -> str:
        if not isinstance(value, dict):
            return json.dumps(value)
        return "{\n" + ",\n".join(f"  {json.dumps(key)}: {json.dumps(item)}" for key, item in value.items()) + "\n}"

    return "{\n" + ",\n".join(f'"{name}": {section(value)}' for name, value in surface.items()) + "\n}\n"


@click.command()
@click.argument("root", type=Path)
@click.argument("output", type=Path)
def main(root: Path, output: Path) -> None:
    """Write the public surface of the source tree ROOT to OUTPUT, such as tests/compat/surface/COMMIT.json."""
    tree = SourceTree(root.resolve())
    sys.path[:0] = map(str, tree.package_roots)
    surface = {
        **sdk_surface(),
        "commands": tree.commands(),
        "config_keys": tree.config_keys(),
        "environment_variables": tree.environment_variables(),
        "routes": tree.routes(),
        "telemetry_names": tree.telemetry_names(),
        "helm_values": tree.helm_values(),
        "extras": tree.extras(),
        "imports": tree.imports(),
    }
    output.write_text(_to_json(surface), encoding="utf-8")


if __name__ == "__main__":
    main()
