"""Helpers that render the chart with the real Helm."""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support import installed

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy"
CHART = DEPLOY / "helm/paceline"
EXAMPLES = sorted(path.stem for path in (DEPLOY / "helm/examples").glob("*.yaml"))

Object = dict[str, Any]


class ToolError(Exception):
    """A tool exited with an error. The message is its output."""


def find_tool(name: str) -> str | None:
    """Find a program from ``make tools`` or on PATH."""
    return shutil.which(name, path=os.pathsep.join([*map(str, ROOT.glob(".tools/*/bin")), os.environ["PATH"]]))


def tool(name: str) -> str:
    """Like ``find_tool``, but skip the test if the program is missing. In CI, a missing Helm fails it."""
    if (executable := find_tool(name)) is None:
        give_up = installed.missing if name == "helm" else pytest.skip  # `make test` installs only Helm
        give_up(f"{name} is not installed; `make tools` installs it")
    return executable


def run(program: str, *arguments: object, stdin: str = "") -> str:
    """Run a tool and return its standard output. Raises ToolError."""
    command = [tool(program), *map(str, arguments)]
    environment = {"GOGC": "1000", **os.environ}  # these Go programs end too soon to gain from collecting garbage
    result = subprocess.run(command, input=stdin, env=environment, capture_output=True, text=True, check=False)
    if result.returncode:
        raise ToolError(result.stdout + result.stderr)
    return result.stdout


def manifest(values: Object, chart: Path = CHART) -> str:
    return run("helm", "template", "it", chart, "--namespace=llm", "--values", "-", stdin=json.dumps(values))


def rendered(values: Object, chart: Path = CHART) -> list[Object]:
    return list(filter(None, yaml.load_all(manifest(values, chart), yaml.CSafeLoader)))


def installation(values: Object, chart: Path = CHART) -> tuple[str, str]:
    """Return the manifest and Helm's notes."""
    options = ("--namespace=llm", "--dry-run=client", "--output=json", "--values=-")
    release = json.loads(run("helm", "install", "it", chart, *options, stdin=json.dumps(values)))
    documents = [release["manifest"], *(hook["manifest"] for hook in release["hooks"])]
    return "\n---\n".join(documents), release["info"]["notes"]


def unused_in(notes: str) -> dict[str, str]:
    """Return the reasons of the values that the notes name as having no effect."""
    lines = notes.partition("these values have no effect:\n")[2].splitlines()
    return dict(line.removeprefix("  - ").split(": ", 1) for line in lines if line)


def values_of(example: str) -> Object:
    return dict(yaml.safe_load((DEPLOY / f"helm/examples/{example}.yaml").read_text()))


@cache
def objects_of(example: str) -> list[Object]:
    return rendered(values_of(example))


def named(objects: list[Object], kind: str) -> dict[str, Object]:
    """Return the objects of one kind by name, without the release prefix."""
    return {obj["metadata"]["name"].removeprefix("it-paceline-"): obj for obj in objects if obj["kind"] == kind}


def pod_specs(node: Any) -> Iterator[Object]:
    """Yield every pod spec nested in ``node``."""
    if isinstance(node, dict) and "containers" in node:
        yield node
    elif isinstance(node, dict | list):
        for child in node.values() if isinstance(node, dict) else node:
            yield from pod_specs(child)


def containers(spec: Object) -> list[Object]:
    """Return a pod's containers in start order."""
    return [*spec.get("initContainers", ()), *spec["containers"]]
