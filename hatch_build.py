"""Wheels carry the kernels of their platform, compiled: hatchling runs this. Editable installs and source distributions
compile nothing; from them, kernels are built when they are first needed.
"""

from __future__ import annotations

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
CARRIED = "paceline/engine/backends/cpu/kernels/built"  # where a wheel has them
_LIMIT_S = 600.0  # of one run of the compiler

# What a wheel may ask of the machines its tag names (PEP 600; pypa/auditwheel's policies): the latest symbols of the C
# library and of the C++ one, by its two names.
_Version = tuple[int, ...]
_POLICIES: tuple[tuple[str, dict[str, _Version]], ...] = (
    ("manylinux_2_17", {"GLIBC": (2, 17), "GLIBCXX": (3, 4, 19), "CXXABI": (1, 3, 7)}),
    ("manylinux_2_28", {"GLIBC": (2, 28), "GLIBCXX": (3, 4, 24), "CXXABI": (1, 3, 11)}),
    ("manylinux_2_34", {"GLIBC": (2, 34), "GLIBCXX": (3, 4, 29), "CXXABI": (1, 3, 13)}),
    ("manylinux_2_39", {"GLIBC": (2, 39), "GLIBCXX": (3, 4, 33), "CXXABI": (1, 3, 15)}),
)
_SYMBOLS = re.compile(rb"(?<=\0)(GLIBC|GLIBCXX|CXXABI)_([\d.]+)(?=\0)")
_LIBRARIES = re.compile(rb"(?<=\0)lib[\w+-]+\.so[.\d]*(?=\0)")
_EVERYWHERE = {"libc.so.6", "libm.so.6", "libstdc++.so.6", "libgcc_s.so.1"}


class CannotBuild(Exception):
    """Why there is no wheel."""


class KernelsHook(BuildHookInterface[BuilderConfig]):
    """See above."""

    PLUGIN_NAME = "custom"

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile every variant and have the wheel carry it. Aborts with a message if that cannot be done."""
        if version == "editable":
            return
        self._folder = tempfile.TemporaryDirectory()  # until the wheel is written
        try:
            built = compiled(Path(self.root), Path(self._folder.name), os.environ.get("CXX", "c++"))
            if not built:  # no processor of this kind has kernels
                return
            tag = platform_tag(built)
        except CannotBuild as error:
            self._folder.cleanup()
            self.app.abort(str(error))
        build_data["tag"] = f"py3-none-{tag}"  # kernels know nothing of Python: any will do
        build_data["pure_python"] = False
        build_data["force_include"].update({str(path): f"{CARRIED}/{path.name}" for path in built})

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Clean up."""
        if version != "editable":
            self._folder.cleanup()


def compiled(root: Path, folder: Path, compiler: str) -> list[Path]:
    """The libraries of this kind of machine, in ``folder``. Raises CannotBuild."""
    found = shutil.which(compiler)
    if found is None:
        raise CannotBuild(f"a wheel carries compiled kernels, and there is no C++ compiler {compiler}: install g++")
    variants = _variants(root)
    wanted = [each for each in variants.VARIANTS if each.machine == platform.machine()]

    def build(variant: Any) -> Path:
        target: Path = folder / variant.name / variant.bundled.name
        target.parent.mkdir()
        variant.build(found, target, _run)
        return target

    with ThreadPoolExecutor(os.cpu_count()) as pool:
        return list(pool.map(build, wanted))


def platform_tag(libraries: Iterable[Path]) -> str:
    """The oldest Linux the libraries run on. Raises CannotBuild if they need what not every Linux has."""
    needed: dict[str, _Version] = {}
    for path in libraries:
        whole = path.read_bytes()
        others = sorted({name.decode() for name in _LIBRARIES.findall(whole)} - _EVERYWHERE)
        if others:
            raise CannotBuild(f"{path.name}: expected it to need {', '.join(sorted(_EVERYWHERE))}, got {others[0]}")
        for name, version in _SYMBOLS.findall(whole):
            numbers = tuple(map(int, version.split(b".")))
            needed[name.decode()] = max(needed.get(name.decode(), ()), numbers)
    for tag, latest in _POLICIES:
        if "GLIBC" in needed and all(version <= latest[name] for name, version in needed.items()):
            return f"{tag}_{platform.machine()}"
    return f"linux_{platform.machine()}"


def _variants(root: Path) -> ModuleType:
    """Of the source, by its path: importing Paceline would want torch."""
    spec = importlib.util.spec_from_file_location("paceline_variants", root / VARIANTS)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module  # dataclasses look there
    spec.loader.exec_module(module)
    return module


def _run(command: Sequence[str]) -> None:
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=_LIMIT_S, check=False)  # noqa: S603
    except subprocess.TimeoutExpired as error:
        raise CannotBuild(f"{command[0]} took more than {_LIMIT_S:.0f} s") from error
    if done.returncode != 0:
        words = "\n".join(done.stderr.strip().splitlines()[-8:])
        raise CannotBuild(f"cannot build the kernels\n{words}")
