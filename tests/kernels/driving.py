"""Builds and runs driver.cpp with one kernel variant, natively or under emulation."""

import hashlib
import os
import shutil
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from paceline.common.types.errors import Unavailable
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.variants import PORTABLE, SOURCES, VARIANTS, Variant
from paceline.engine.loader import cache_folder, subprocesses

RECORDED = Path(__file__).with_name("recorded.bin")
FOREIGN = "aarch64"
_DRIVER = Path(__file__).with_name("driver.cpp")
_CROSS_COMPILER, _EMULATORS = "aarch64-linux-gnu-g++", ("qemu-aarch64", "qemu-aarch64-static")
_FLAGS = ("-std=c++17", "-O1", "-fopenmp", f"-I{SOURCES}")
_TIMEOUT_S = 120.0


@dataclass(frozen=True, slots=True)
class Replay:
    same: bool
    output: str


@dataclass(frozen=True, slots=True)
class Driver:
    command: tuple[str, ...]

    def replay(self, file: Path = RECORDED) -> Replay:
        """Raises Unavailable if the file could not be replayed."""
        done = subprocess.run(
            [*self.command, str(file)], capture_output=True, text=True, timeout=_TIMEOUT_S, check=False
        )
        output = (done.stdout + done.stderr).strip()
        if done.returncode not in {0, 1}:
            raise Unavailable(f"{' '.join(self.command)} ended with {done.returncode}: {output}")
        return Replay(done.returncode == 0, output)


def portable_here() -> list[Variant]:
    return [item for item in native.variants() if item.numerics == PORTABLE]


def foreign() -> list[Variant]:
    """Return the Arm variants, which are all bitwise reproducible."""
    return [item for item in VARIANTS if item.machine == FOREIGN]


def lacking_here() -> str:
    """Return why the native variants cannot run, or an empty string."""
    if not portable_here():
        return "no kernels for this processor"
    return "" if _compiler() else "no C++ compiler"


def lacking_to_emulate() -> str:
    """Return why emulation is unavailable, or an empty string."""
    if shutil.which(_CROSS_COMPILER) and _emulator():
        return ""
    return f"needs {_CROSS_COMPILER} and {_EMULATORS[0]}: on Debian, g++-aarch64-linux-gnu and qemu-user"


def driver_here(variant: Variant) -> Driver:
    """Link the library that the engine would load. Raises Unavailable if the build fails."""
    library = native.load(variant)
    if isinstance(library, native.FallbackReason):
        raise Unavailable(library.why)
    path = library._name
    return Driver((str(_built(variant, _compiler(), path, lambda folder: [path])),))


def driver_emulated(variant: Variant) -> Driver:
    """Cross-compile the kernels and run them under QEMU. Raises Unavailable if the build fails."""
    compiler = shutil.which(_CROSS_COMPILER) or ""

    def build(folder: Path) -> list[str]:
        variant.build(compiler, folder / "kernels.so", _run)
        return [*map(str, sorted(folder.glob("*.o"))), "-static"]

    return Driver((_emulator(), str(_built(variant, compiler, "static", build))))


def versions() -> list[str]:
    """Return the versions of the cross-compiler and the emulator."""
    tools = (shutil.which(_CROSS_COMPILER) or "", _emulator())
    asked = [subprocess.run([tool, "--version"], capture_output=True, text=True, check=True) for tool in tools]
    return [item.stdout.partition("\n")[0] for item in asked]


def _compiler() -> str:
    return shutil.which(os.environ.get("CXX", "c++")) or ""


def _emulator() -> str:
    return next(filter(None, map(shutil.which, _EMULATORS)), "")


def _built(variant: Variant, compiler: str, how: str, kernels: Callable[[Path], list[str]]) -> Path:
    """Build and cache the driver. ``kernels`` builds in a folder and returns the linker inputs."""
    parts = (variant.key, compiler, how, *_FLAGS, _DRIVER.read_text())
    key = hashlib.sha256("\0".join(parts).encode()).hexdigest()[:16]
    target_folder = cache_folder.cache_root() / f"driver-{variant.name}-{key}"

    def build(staging: Path) -> Path:
        target, scrap = staging / "built", staging / "scrap"
        target.mkdir()
        scrap.mkdir()
        _run([compiler, *_FLAGS, str(_DRIVER), *kernels(scrap), "-o", str(target / "driver")])
        return target

    return cache_folder.ensure_built(target_folder, build, lambda line: None) / "driver"


def _run(command: Sequence[str]) -> None:
    subprocesses.run_tool(list(command), "cannot build the driver")
