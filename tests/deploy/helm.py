"""The chart, rendered by Helm itself."""

from __future__ import annotations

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

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy"
CHART = DEPLOY / "helm/paceline"
EXAMPLES = sorted(path.stem for path in (DEPLOY / "helm/examples").glob("*.yaml"))

Object = dict[str, Any]


class Refusal(Exception):
    """A program's, in its words."""


def tool(name: str) -> str:
    """A program that ``make tools`` brings, or the machine has; without it the test is skipped."""
    found = shutil.which(name, path=os.pathsep.join([*map(str, ROOT.glob(".tools/*/bin")), os.environ["PATH"]]))
    if found is None:
        pytest.skip(f"{name} is not installed; `make tools` brings it")
    return found


def run(program: str, *arguments: object, stdin: str = "") -> str:
    """What a tool prints. Raises Refusal."""
    ran = subprocess.run(
        [tool(program), *map(str, arguments)], input=stdin, capture_output=True, text=True, check=False
    )
    if ran.returncode:
        raise Refusal(ran.stdout + ran.stderr)
    return ran.stdout


def manifest(values: Object) -> str:
    return run("helm", "template", "it", CHART, "--namespace=llm", "--values", "-", stdin=json.dumps(values))


def rendered(values: Object) -> list[Object]:
    return list(filter(None, yaml.load_all(manifest(values), yaml.CSafeLoader)))


def values_of(example: str) -> Object:
    return dict(yaml.safe_load((DEPLOY / f"helm/examples/{example}.yaml").read_text()))


@cache
def objects_of(example: str) -> list[Object]:
    return rendered(values_of(example))


def named(objects: list[Object], kind: str) -> dict[str, Object]:
    """Those of a kind, by their names without the release's."""
    return {each["metadata"]["name"].removeprefix("it-paceline-"): each for each in objects if each["kind"] == kind}


def pod_specs(found: Any) -> Iterator[Object]:
    """All that lie anywhere within."""
    if isinstance(found, dict) and "containers" in found:
        yield found
    elif isinstance(found, dict | list):
        for each in found.values() if isinstance(found, dict) else found:
            yield from pod_specs(each)


def containers(spec: Object) -> list[Object]:
    """In the order in which they run."""
    return [*spec.get("initContainers", ()), *spec["containers"]]
