"""Builds driver.cpp over the kernels of one variant, for this machine or another kind, and runs it."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.variants import PORTABLE, SOURCES, VARIANTS, Variant
from paceline.engine.loader import models
from paceline.types.errors import Unavailable

RECORDED = Path(__file__).with_name("recorded.bin")
FOREIGN = "aarch64"
_DRIVER = Path(__file__).with_name("driver.cpp")
_CROSS_COMPILER, _EMULATORS = "aarch64-linux-gnu-g++", ("qemu-aarch64", "qemu-aarch64-static")
_HOW = ("-std=c++17", "-O1", "-fopenmp", f"-I{SOURCES}")
_LIMIT_S = 120.0


@dataclass(frozen=True, slots=True)
class Replay:
    """How a file went."""

    same: bool
    told: str


@dataclass(frozen=True, slots=True)
class Driver:
    """A program over one variant's kernels."""

    command: tuple[str, ...]

    def replay(self, file: Path = RECORDED) -> Replay:
        """Raises Unavailable if the file could not be replayed."""
        done = subprocess.run([*self.command, str(file)], capture_output=True, text=True, timeout=_LIMIT_S, check=False)
        told = (done.stdout + done.stderr).strip()
        if done.returncode not in {0, 1}:
            raise Unavailable(f"{' '.join(self.command)} ended with {done.returncode}: {told}")
        return Replay(done.returncode == 0, told)


def portable_here() -> list[Variant]:
    """Those this machine runs."""
    return [each for each in native.variants() if each.numerics == PORTABLE]


def foreign() -> list[Variant]:
    """Those of the other kind of machine, all of which are portable."""
    return [each for each in VARIANTS if each.machine == FOREIGN]


def lacking_here() -> str:
    """What keeps this machine from running its own variants; empty if nothing does."""
    if not portable_here():
        return "no kernels for this processor"
    return "" if _compiler() else "no C++ compiler"


def lacking_to_emulate() -> str:
    """What keeps this machine from emulating the others'; empty if nothing does."""
    if shutil.which(_CROSS_COMPILER) and _emulator():
        return ""
    return f"needs {_CROSS_COMPILER} and {_EMULATORS[0]}: on Debian, g++-aarch64-linux-gnu and qemu-user"


def driver_here(variant: Variant) -> Driver:
    """Over the library the engine itself would load. Raises Unavailable if it cannot be built."""
    library = native.load(variant)
    if isinstance(library, native.Without):
        raise Unavailable(library.why)
    path = library._name
    return Driver((str(_built(variant, _compiler(), path, lambda folder: [path])),))


def driver_emulated(variant: Variant) -> Driver:
    """Over kernels compiled for another kind of machine, which is emulated. Raises Unavailable if it can't be built."""
    compiler = shutil.which(_CROSS_COMPILER) or ""

    def build(folder: Path) -> list[str]:
        variant.build(compiler, folder / "kernels.so", _run)
        return [*map(str, sorted(folder.glob("*.o"))), "-static"]

    return Driver((_emulator(), str(_built(variant, compiler, "static", build))))


def versions() -> list[str]:
    """Of the compiler and the emulator, as they tell it."""
    tools = (shutil.which(_CROSS_COMPILER) or "", _emulator())
    asked = [subprocess.run([tool, "--version"], capture_output=True, text=True, check=True) for tool in tools]
    return [each.stdout.partition("\n")[0] for each in asked]


def _compiler() -> str:
    return shutil.which(os.environ.get("CXX", "c++")) or ""


def _emulator() -> str:
    return next(filter(None, map(shutil.which, _EMULATORS)), "")


def _built(variant: Variant, compiler: str, how: str, kernels: Callable[[Path], list[str]]) -> Path:
    """The program, kept beside the kernels. ``kernels``: builds, in a folder, what is to be linked with."""
    parts = (variant.key, compiler, how, *_HOW, _DRIVER.read_text())
    key = hashlib.sha256("\0".join(parts).encode()).hexdigest()[:16]

    def build(staging: Path) -> Path:
        target, scrap = staging / "built", staging / "scrap"
        target.mkdir()
        scrap.mkdir()
        _run([compiler, *_HOW, str(_DRIVER), *kernels(scrap), "-o", str(target / "driver")])
        return target

    return models.built(models.cache_root() / f"driver-{variant.name}-{key}", build, lambda line: None) / "driver"


def _run(command: Sequence[str]) -> None:
    models.run_tool(list(command), "cannot build the driver")
