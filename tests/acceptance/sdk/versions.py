"""Runs the SDK's tests against its wheel, at both ends of the version ranges that it declares."""

import re
import tomllib
from pathlib import Path

from bench.lib import stats
from bench.lib.machine import ROOT
from tests.acceptance.sdk.environments import Environment, run
from tests.acceptance.sdk.wheels import SDK

TESTERS = ("hypothesis", "psutil", "pytest", "pytest-asyncio", "pytest-timeout")


def check(folder: Path, wheel: Path, address: str) -> bool:
    project = tomllib.loads((SDK / "pyproject.toml").read_text())["project"]
    oldest = project["requires-python"].removeprefix(">=")
    newest = re.findall(r"Python :: (3\.\d+)", " ".join(project["classifiers"]))[-1]
    floors = [requirement.replace(">=", "==") for requirement in project["dependencies"]]
    for python in (oldest, newest):
        run("micromamba", "create", "-qy", "-p", folder / python, "-c", "conda-forge", f"python={python}", cwd=folder)
    met = True
    # The oldest grpcio has no wheel for the newest Python.
    for number, (python, pins) in enumerate([(oldest, floors), (oldest, []), (newest, [])]):
        environment = Environment(folder / f"versions-{number}", folder / python / "bin/python")
        environment.pip("install", "--only-binary=:all:", wheel, *pins, *TESTERS)
        environment.generate(address)
        packages = environment.packages()
        label = f"tests on Python {python}, grpcio {packages['grpcio']}, protobuf {packages['protobuf']}:"
        met &= stats.bars({label: _tests_pass(environment)})
    return met


def _tests_pass(environment: Environment) -> bool:
    try:
        # The repository's conftest.py needs the server's dependencies.
        output = environment.python("-m", "pytest", "-q", "--noconftest", "tests/unit/client", cwd=ROOT)
    except RuntimeError as error:
        print(error)
        return False
    print(output.splitlines()[-1])
    return True
