"""Times the SDK's installation, including the download of its build tool and its dependencies."""

import time
from pathlib import Path

from bench.lib import stats
from bench.lib.machine import ROOT
from tests.acceptance.sdk.environments import Environment, run
from tests.acceptance.sdk.wheels import SDK

MAX_INSTALL_S = 30
MAX_WHEEL_KB = 500


def check(folder: Path, wheel: Path, address: str) -> bool:
    commit = run("git", "rev-parse", "HEAD", cwd=ROOT)
    sources = {"folder": SDK, "git URL": f"git+{ROOT.as_uri()}@{commit}#subdirectory=clients/python"}
    met = stats.at_most("kB in the wheel", wheel.stat().st_size / 1e3, MAX_WHEEL_KB)
    met &= stats.bars({"the wheel is pure Python:": wheel.name.endswith("-py3-none-any.whl")})
    for number, (name, source) in enumerate(sources.items()):
        environment = Environment(folder / f"alone-{number}")
        before = environment.packages()
        started = time.perf_counter()
        environment.pip("install", "--no-cache-dir", source)
        met &= stats.at_most(f"seconds to install from a {name}", time.perf_counter() - started, MAX_INSTALL_S)
        print("  installed:", ", ".join(sorted(environment.packages().keys() - before.keys())))
        environment.generate(address)
    return met
