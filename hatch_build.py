"""A hatchling build hook that compiles the CPU kernels into the wheel, and puts its copy of the SDK on the path.

By default it compiles only the variants that this machine uses, which is all that ``pip install`` needs. A wheel for
other machines needs $PACELINE_ALL_KERNELS=1. Editable installs and source distributions compile nothing; there, the
kernels are built on first use.

``python hatch_build.py FOLDER`` only compiles all variants. A build with $PACELINE_KERNEL_BUILD_DIR set to that folder
reuses the libraries, which lets the Dockerfile cache them in a layer.
"""

import importlib.util
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import ModuleType
from typing import Any

from hatchling.builders.config import BuilderConfig
from hatchling.builders.hooks.plugin.interface import BuildHookInterface

VARIANTS = "services/paceline/engine/backends/cpu/variants.py"
HARDWARE = "services/paceline/engine/hardware.py"
ALL_KERNELS_ENV = "PACELINE_ALL_KERNELS"
CARRIED = "paceline/engine/backends/cpu/kernels/built"  # the libraries' folder in a wheel
BUNDLED_SDK = "paceline/_sdk"
_TIMEOUT_S = 600.0  # for one compiler run

# The newest C and C++ library symbol versions that each platform tag allows (PEP 600; pypa/auditwheel's policies).
_Version = tuple[int, ...]
_POLICIES: tuple[tuple[str, dict[str, _Version]], ...] = (
    ("manylinux_2_17", {"GLIBC": (2, 17), "GLIBCXX": (3, 4, 19), "CXXABI": (1, 3, 7)}),
    ("manylinux_2_28", {"GLIBC": (2, 28), "GLIBCXX": (3, 4, 24), "CXXABI": (1, 3, 11)}),
    ("manylinux_2_34", {"GLIBC": (2, 34), "GLIBCXX": (3, 4, 29), "CXXABI": (1, 3, 13)}),
    ("manylinux_2_39", {"GLIBC": (2, 39), "GLIBCXX": (3, 4, 33), "CXXABI": (1, 3, 15)}),
)
_SYMBOLS = re.compile(rb"(?<=\0)(GLIBC|GLIBCXX|CXXABI)_([\d.]+)(?=\0)")
_LIBRARIES = re.compile(rb"(?<=\0)lib[\w+-]+\.so[.\d]*(?=\0)")
_SYSTEM_LIBRARIES = {"libc.so.6", "libm.so.6", "libstdc++.so.6", "libgcc_s.so.1"}


class CannotBuild(Exception):
    """The wheel cannot be built."""


class KernelsHook(BuildHookInterface[BuilderConfig]):
    PLUGIN_NAME = "custom"

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile the kernels and add them to the wheel. Aborts the build on failure."""
        if version == "editable":
            return
        self._folder = tempfile.TemporaryDirectory()  # must exist until the wheel is written
        path_file = Path(self._folder.name, "paceline_sdk.pth")
        path_file.write_text(f"{BUNDLED_SDK}\n", encoding="utf-8")
        build_data.setdefault("force_include", {})[str(path_file)] = path_file.name
        build_folder = Path(os.environ.get("PACELINE_KERNEL_BUILD_DIR") or self._folder.name).resolve()
        root = Path(self.root)
        is_for_distribution = os.environ.get(ALL_KERNELS_ENV, "") not in {"", "0"}
        cpu_flags = None if is_for_distribution else _load(root / HARDWARE).processor().flags
        try:
            built = compiled(root, build_folder, os.environ.get("CXX", "c++"), cpu_flags)
            if not built:  # there are no kernels for this processor
                return
            tag = platform_tag(built)
        except CannotBuild as error:
            self._folder.cleanup()
            self.app.abort(str(error))
        if not is_for_distribution:
            tag = f"linux_{platform.machine()}"  # which PyPI refuses
        build_data["tag"] = f"py3-none-{tag}"  # the kernels do not use Python's ABI
        build_data["pure_python"] = False
        build_data["force_include"].update({str(path): f"{CARRIED}/{path.name}" for path in built})

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        if version != "editable":
            self._folder.cleanup()


def compiled(root: Path, folder: Path, compiler: str, cpu_flags: frozenset[str] | None = None) -> list[Path]:
    """Compile the variants that ``folder`` lacks, and return all libraries. Raises CannotBuild.

    These are the variants that a processor with ``cpu_flags`` uses, or else all of this architecture.
    """
    found = shutil.which(compiler)
    if found is None:
        raise CannotBuild(
            f"the wheel needs compiled kernels, but there is no C++ compiler {compiler}: install g++. "
            "For the SDK alone, install clients/python"
        )
    variants = _load(root / VARIANTS)
    if cpu_flags is None:
        wanted = [variant for variant in variants.VARIANTS if variant.machine == platform.machine()]
    else:
        wanted = variants.preferred(cpu_flags)

    def build(variant: Any) -> Path:
        target: Path = folder / variant.name / variant.bundled.name
        if not target.exists():  # its name has a hash of the source and the flags
            target.parent.mkdir(parents=True, exist_ok=True)
            partial = target.with_suffix(".partial")
            variant.build(found, partial, _run)
            partial.rename(target)
        return target

    with ThreadPoolExecutor(os.cpu_count()) as pool:
        return list(pool.map(build, wanted))


def platform_tag(libraries: Iterable[Path]) -> str:
    """Return the oldest manylinux tag that fits. Raises CannotBuild if a library has a non-standard dependency."""
    needed: dict[str, _Version] = {}
    for path in libraries:
        content = path.read_bytes()
        others = sorted({name.decode() for name in _LIBRARIES.findall(content)} - _SYSTEM_LIBRARIES)
        if others:
            allowed = ", ".join(sorted(_SYSTEM_LIBRARIES))
            raise CannotBuild(f"{path.name}: expected it to need {allowed}, got {others[0]}")
        for name, version in _SYMBOLS.findall(content):
            numbers = tuple(map(int, version.split(b".")))
            needed[name.decode()] = max(needed.get(name.decode(), ()), numbers)
    for tag, latest in _POLICIES:
        if "GLIBC" in needed and all(version <= latest[name] for name, version in needed.items()):
            return f"{tag}_{platform.machine()}"
    return f"linux_{platform.machine()}"


def _load(path: Path) -> ModuleType:
    """Load a module by its path, because importing Paceline would require torch."""
    spec = importlib.util.spec_from_file_location(f"paceline_{path.stem}", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module  # dataclasses look up their module there
    spec.loader.exec_module(module)
    return module


def _run(command: Sequence[str]) -> None:
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=_TIMEOUT_S, check=False)  # noqa: S603
    except subprocess.TimeoutExpired as error:
        raise CannotBuild(f"{command[0]} took more than {_TIMEOUT_S:.0f} s") from error
    if done.returncode != 0:
        last_lines = "\n".join(done.stderr.strip().splitlines()[-8:])
        raise CannotBuild(f"cannot build the kernels\n{last_lines}")


if __name__ == "__main__":
    compiled(Path(__file__).parent, Path(sys.argv[1]), os.environ.get("CXX", "c++"))
