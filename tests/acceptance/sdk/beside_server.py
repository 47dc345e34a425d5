"""Installs and removes the SDK and the server in every order, and uses what is left after each step."""

import sys
from itertools import permutations, product
from pathlib import Path

from bench.lib import stats
from bench.lib.checkout import RELEASE, RELEASE_VERSION
from bench.lib.machine import ROOT
from tests.acceptance.sdk.environments import Environment, run
from tests.acceptance.sdk.wheels import build_wheel
from tests.compat.releases import unpack_release

SERVER = "paceline"
CLIENT = "paceline-client"
_AS_SERVER = "import paceline.v1.generation_pb2_grpc, paceline_client; print(paceline_client.__file__)"
_TYPED = "from paceline_client import Client; reveal_type(Client().generate('x').tokens[0].text)"


def check(folder: Path, sdk_wheel: Path, address: str) -> bool:
    wheels = {CLIENT: sdk_wheel, SERVER: build_wheel(ROOT, folder / "server-wheel")}
    environment = Environment(folder / "both")
    met = True
    for installs, removals in product(permutations(wheels), repeat=2):
        works = True
        for name in installs:
            environment.pip("install", "--no-compile", wheels[name])
            works &= _is_consistent(environment, address)
        for name in removals:
            environment.pip("uninstall", "-y", name)
            works &= _is_consistent(environment, address)
        met &= stats.bars({f"install {', '.join(installs)}; remove {', '.join(removals)}:": works})
    for name, wheel in wheels.items():
        environment.pip("install", "--no-compile", wheel)
        mypy = [sys.executable, "-m", "mypy", "--strict", "--python-executable", environment.interpreter]
        met &= stats.bars({f"mypy finds the SDK's types in {name}:": 'str"' in run(*mypy, "-c", _TYPED, cwd=folder)})
        environment.pip("uninstall", "-y", name)
    met &= _check_upgrades(folder, environment, wheels, address)
    environment.pip("install", "--editable", ROOT)
    return met & stats.bars(
        {"an editable server uses the checkout's SDK:": ROOT in environment.generate(address).parents}
    )


def _is_consistent(environment: Environment, address: str) -> bool:
    """Programs must get the separate SDK if there is one, and the server its own. Removing both must leave nothing."""
    installed = environment.packages().keys() & {CLIENT, SERVER}
    if not installed:
        return not list(environment.folder.glob("lib/*/site-packages/paceline*"))
    if SERVER in installed and "/paceline/_sdk/" not in environment.python("-c", _AS_SERVER):
        return False
    return environment.generate(address).parent.name == ("site-packages" if CLIENT in installed else "_sdk")


def _check_upgrades(folder: Path, environment: Environment, wheels: dict[str, Path], address: str) -> bool:
    source = folder / "release"
    source.mkdir()
    unpack_release(RELEASE, (), source)
    released = build_wheel(source, folder / "release-wheel")
    met = True
    for order in permutations(wheels):
        environment.pip("install", "--no-compile", released)
        for name in order:
            environment.pip("install", "--no-compile", wheels[name])
            environment.generate(address)
            environment.python("-c", _AS_SERVER)
        environment.pip("uninstall", "-y", CLIENT)
        met &= stats.bars(
            {f"over {RELEASE_VERSION}, install {', '.join(order)}:": _is_consistent(environment, address)}
        )
        environment.pip("uninstall", "-y", SERVER)
    return met
