"""Checks that a wheel includes its compiled kernels.

A wheel is built and installed in a fresh environment that has no compiler on PATH, no cached builds and no access to
this checkout's sources. Dependencies such as torch are not installed again: a .pth file adds the current environment's
packages. Almost all the time goes into the build, so --quick changes nothing.

The bar: every kernel variant that this machine can run loads from the wheel and has the same identity as the
checkout's, the best variant generates the same tokens as the checkout, and nothing is compiled.
"""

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
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

from paceline.engine.loader import cache_folder

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.progress import LINE_INTERVAL_S
from bench.lib.report import benchmark_run

ROOT = Path(__file__).parents[2]
PROBE = Path(__file__).with_name("wheel_probe.py")
TIMEOUT_S = 1200.0


def run(label: str, *command: str, environment: Mapping[str, str] | None = None) -> str:
    """Return a command's output. Raises RuntimeError with its last lines if it fails."""
    started = time.monotonic()
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(
            subprocess.run, command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S
        )
        while not wait([future], LINE_INTERVAL_S).done:
            print(f"{label}: {time.monotonic() - started:.0f} s", file=sys.stderr, flush=True)
    result = future.result()
    if result.returncode != 0:
        raise RuntimeError(f"{' '.join(command)}: {' / '.join((result.stdout + result.stderr).splitlines()[-5:])}")
    return str(result.stdout)


def build_wheel(folder: Path) -> Path:
    started = time.perf_counter()
    command = (sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(folder))
    run("building the wheel", *command, environment={**os.environ, "PACELINE_ALL_KERNELS": "1"})
    [wheel] = folder.glob("*.whl")
    print(f"{wheel.name}: {wheel.stat().st_size / 1e6:.1f} MB, built in {time.perf_counter() - started:.0f} s")
    with zipfile.ZipFile(wheel) as archive:
        for member in archive.infolist():
            if member.filename.endswith(".so"):
                print(f"  {member.filename}: {member.file_size / 1e3:.0f} kB", flush=True)
    return wheel


def install_wheel(wheel: Path, folder: Path) -> str:
    """Install into a new environment that takes its dependencies from the current one. Returns its interpreter."""
    venv.create(folder, with_pip=True)
    python = str(folder / "bin" / "python")
    run("installing", python, "-m", "pip", "install", "-q", "--no-deps", "--no-index", str(wheel))
    purelib = run("installing", python, "-c", "import sysconfig; print(sysconfig.get_paths()['purelib'])").strip()
    (Path(purelib) / "dependencies.pth").write_text(sysconfig.get_paths()["purelib"] + "\n")
    return python


def probe_without_compiler(python: str, home: Path) -> dict[str, Any]:
    """Return the report of wheel_probe.py and the kernels that it compiled. ``home`` is created for its caches."""
    empty = home / "empty"
    empty.mkdir(parents=True)
    (home / "models").symlink_to(cache_folder.cache_root() / "models")
    environment = {"PATH": str(empty), "HOME": str(home), "PACELINE_HOME": str(home), "CXX": "c++"}
    report: dict[str, Any] = json.loads(run("probing the wheel", python, "-I", str(PROBE), environment=environment))
    return report | {"compiled": [path.name for path in home.glob("kernels-*")]}


def find_problems(wheel: Mapping[str, Any], checkout: Mapping[str, Any], folder: Path) -> list[str]:
    """Compare the probe's reports. The wheel is installed under ``folder``."""
    kernels = wheel["kernels"]
    problems = [f"{name} did not load: {kernel['error']}" for name, kernel in kernels.items() if kernel["error"]]
    problems += [f"{name} is not in the wheel" for name, kernel in kernels.items() if not kernel["bundled"]]
    problems += [f"{name} was compiled" for name in wheel["compiled"]]
    for name, kernel in checkout["kernels"].items():
        if kernels.get(name, {}).get("identity") != kernel["identity"]:
            problems.append(f"{name} differs from the checkout's")
    if folder not in Path(wheel["package_path"]).parents:
        problems.append(f"paceline was imported from {wheel['package_path']}, not from the wheel")
    problems += wheel["warnings"]
    if wheel["tokens"] != checkout["tokens"] or wheel["numerics_class"] != checkout["numerics_class"]:
        problems.append("the tokens or the numerics class differ from the checkout's")
    return problems


def main() -> int:
    with benchmark_run(base_parser(__doc__)) as arguments, tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        python = install_wheel(build_wheel(folder / "dist"), folder / "environment")
        wheel = probe_without_compiler(python, folder / "home")
        checkout = json.loads(run("probing the checkout", sys.executable, "-P", str(PROBE), environment=os.environ))
        for name, kernel in wheel["kernels"].items():
            print(f"{name}: {kernel['error'] or 'loaded'}, {kernel['identity']}")
        print(f"numerics class {wheel['numerics_class']}: {len(wheel['tokens'])} tokens {wheel['tokens']}")
        problems = find_problems(wheel, checkout, folder)
        print("\n".join(problems or ["the wheel matches the checkout"]))
        met = stats.bars({"the wheel includes its kernels:": not problems})
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
