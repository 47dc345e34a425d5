"""Does a wheel bring its kernels along?

A wheel is built, and installed in a fresh environment. There, with no compiler on PATH, nothing built before, and none
of this checkout in sight, every variant that this machine runs must load from the wheel and be identical to the
source's; the best must answer with the checkout's tokens; nothing may be built. What Paceline depends on, torch among
it, is not installed again: the environment looks into this one's packages by a .pth file.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import sysconfig
import tempfile
import time
import venv
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from paceline.engine.loader import resolver

from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run

ROOT = Path(__file__).parents[2]
PROGRAM = Path(__file__).with_name("wheel_answer.py")
LIMIT_S = 1200.0


def run(*command: str, environment: Mapping[str, str] | None = None) -> str:
    """What a command prints. Raises RuntimeError with its last words if it fails."""
    done = subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=LIMIT_S, check=False
    )
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(command)}: {' / '.join((done.stdout + done.stderr).splitlines()[-5:])}")
    return done.stdout


def built(folder: Path) -> Path:
    """A new wheel."""
    started = time.perf_counter()
    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(folder))
    [wheel] = folder.glob("*.whl")
    print(f"{wheel.name}: {wheel.stat().st_size / 1e6:.1f} MB, built in {time.perf_counter() - started:.0f} s")
    with zipfile.ZipFile(wheel) as files:
        for each in files.infolist():
            if each.filename.endswith(".so"):
                print(f"  {each.filename}: {each.file_size / 1e3:.0f} kB", flush=True)
    return wheel


def installed(folder: Path, wheel: Path) -> Path:
    """The interpreter of a fresh environment with a wheel in it, which finds all else in this one."""
    venv.create(folder, with_pip=True)
    python = folder / "bin" / "python"
    run(str(python), "-m", "pip", "install", "-q", "--no-deps", "--no-index", str(wheel))
    purelib = run(str(python), "-c", "import sysconfig; print(sysconfig.get_paths()['purelib'])").strip()
    (Path(purelib) / "beside.pth").write_text(sysconfig.get_paths()["purelib"] + "\n")
    return python


def answered(python: Path, home: Path) -> dict[str, Any]:
    """What wheel_answer.py tells, without a compiler; ``home``: an empty folder for what it caches."""
    empty = home / "empty"
    empty.mkdir()
    (home / "models").symlink_to(resolver.cache_root() / "models")
    environment = {"PATH": str(empty), "HOME": str(home), "PACELINE_HOME": str(home), "CXX": "c++"}
    found: dict[str, Any] = json.loads(run(str(python), "-I", str(PROGRAM), environment=environment))
    found["built"] = [path.name for path in home.glob("kernels-*")]
    return found


def differences(wheels: Mapping[str, Any], sources: Mapping[str, Any], folder: Path) -> list[str]:
    """What is not as it should be."""
    out = [f"{name} did not load: {each['why']}" for name, each in wheels["kernels"].items() if each["why"]]
    out += [f"{name} is not in the wheel" for name, each in wheels["kernels"].items() if not each["carried"]]
    out += [f"{name} was built" for name in wheels["built"]]
    for name, each in sources["kernels"].items():
        if wheels["kernels"].get(name, {}).get("identity") != each["identity"]:
            out.append(f"{name} is another one than the source's")
    if folder not in Path(wheels["paceline"]).parents:
        out.append(f"paceline is {wheels['paceline']}")
    out += [line for line in wheels["told"] if line.startswith("warning: ")]
    if wheels["tokens"] != sources["tokens"] or wheels["numerics_class"] != sources["numerics_class"]:
        out.append("the answers differ")
    return out


def main() -> int:
    """Build, install, compare."""
    with benchmark_run(base_parser(__doc__)) as arguments, tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        python = installed(folder / "environment", built(folder / "dist"))
        home = folder / "home"
        home.mkdir()
        wheels = answered(python, home)
        sources = json.loads(run(sys.executable, "-P", str(PROGRAM), environment=os.environ))
        for kernel, each in wheels["kernels"].items():
            print(f"{kernel}: {each['why'] or 'loaded'}, {each['identity']}")
        print(f"numerics class {wheels['numerics_class']}: {len(wheels['tokens'])} tokens {wheels['tokens']}")
        wrong = differences(wheels, sources, folder)
        print("\n".join(wrong or ["everything is the source's"]))
        print(f"bar: kernels come with the wheel: {'MISSED' if wrong else 'met'}")
        return 1 if wrong and arguments.check else 0


if __name__ == "__main__":
    sys.exit(main())
