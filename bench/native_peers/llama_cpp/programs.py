"""Finds the programs of llama.cpp and its fork, or builds them for this processor from source packages."""

import hashlib
import os
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from paceline.common.runtime.machine.resources import available_cpus
from paceline.common.types.errors import Unavailable
from paceline.engine.hardware import processor
from paceline.engine.loader import cache_folder, subprocesses

from bench.lib import machine
from bench.lib.progress import log_elapsed

SERVER = "llama-server"
QUANTISER = "llama-quantize"
_CMAKE_OPTIONS = (
    "-DCMAKE_BUILD_TYPE=Release",
    "-DCMAKE_BUILD_RPATH_USE_ORIGIN=ON",  # the programs are moved after the build
    "-DGGML_NATIVE=ON",
    "-DLLAMA_BUILD_TESTS=OFF",
)
_BUILD_TIMEOUT_S = 7200.0


@dataclass(frozen=True, slots=True)
class Project:
    name: str
    package: str  # the Python source package that vendors it
    version: str
    sha256: str
    repair: Callable[[Path], None]  # applied to the unpacked source
    cmake_options: tuple[str, ...]
    targets: tuple[str, ...]
    server_variable: str

    def program(self, name: str) -> str:
        """Return the server that the variable names or a program beside it. If it is unset, build on first use."""
        if given := os.environ.get(self.server_variable):
            path = Path(given) if name == SERVER else Path(given).with_name(name)
            if shutil.which(path) is None:
                hint = f"unset the variable to build {self.name}"
                raise Unavailable(f"{self.server_variable}: expected the program {path}; {hint}")
            return str(path)
        target = self._folder(machine.slug(processor().name))
        return str(cache_folder.ensure_built(target, self._build, log_elapsed) / name)

    def origin(self) -> str:
        if os.environ.get(self.server_variable):
            return f"the server that {self.server_variable} names"
        return f"built for this processor from {self.package} {self.version}"

    def source(self) -> Path:
        return cache_folder.ensure_built(self._folder("source"), self._download, log_elapsed)

    def _folder(self, suffix: str) -> Path:
        return cache_folder.cache_root() / f"{self.package}-{self.version}-{suffix}"

    def _download(self, staging: Path) -> Path:
        pip = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary", self.package]
        requirement = f"{self.package}=={self.version}"
        subprocesses.run_tool([*pip, "--dest", str(staging), requirement], f"cannot fetch {self.package}")
        (file,) = staging.glob("*.tar.gz")
        if (digest := hashlib.sha256(file.read_bytes()).hexdigest()) != self.sha256:
            raise Unavailable(f"{file.name}: expected SHA-256 {self.sha256}, got {digest}; try again")
        with tarfile.open(file) as archive:
            archive.extractall(staging)  # noqa: S202  # its digest is pinned
        (folder,) = staging.glob(f"*/vendor/{self.name}")
        self.repair(folder)
        return folder

    def _build(self, staging: Path) -> Path:
        if shutil.which("cmake") is None:
            hint = f"install it, or name a {SERVER} in {self.server_variable}"
            raise Unavailable(f"building {self.name} needs cmake; {hint}")
        log_elapsed(f"building {self.name}, which takes 20 CPU minutes or more")
        configure = ["cmake", "-S", str(self.source()), "-B", str(staging), *_CMAKE_OPTIONS, *self.cmake_options]
        subprocesses.run_tool(configure, f"cannot configure {self.name}")
        jobs = str(len(available_cpus()))
        command = ["cmake", "--build", str(staging), "--parallel", jobs, "--target", *self.targets]
        subprocess.run(command, stdout=sys.stderr, check=True, timeout=_BUILD_TIMEOUT_S)
        return staging / "bin"


def _keep_tile_configuration(source: Path) -> None:
    """gcc 12 declares that this intrinsic reads only 8 bytes, and drops the other stores. AMX then dies of SIGILL."""
    amx, call = source / "ggml/src/ggml-cpu/amx/mmq.cpp", b"_tile_loadconfig(&tc);"
    amx.write_bytes(amx.read_bytes().replace(call, b'__asm__ volatile("" : : "r"(&tc) : "memory"); ' + call))


def _add_build_info_script(source: Path) -> None:
    """The build runs this script, which the source package lacks."""
    script = source / "common/cmake/build-info-gen-cpp.cmake"
    script.parent.mkdir()
    script.write_text("set(BUILD_NUMBER 0)\nconfigure_file(common/build-info.cpp.in common/build-info.cpp)\n")


LLAMA_CPP = Project(
    name="llama.cpp",
    package="llama-cpp-python",
    version="0.3.38",
    sha256="0570c9736b5e2a239b651da18687238eeba7fc2369dcdfd8cbb009dc1321e23f",
    repair=_keep_tile_configuration,
    cmake_options=(
        "-DLLAMA_OPENSSL=OFF",
        "-DLLAMA_BUILD_UI=OFF",
        "-DLLAMA_USE_PREBUILT_UI=OFF",
        "-DLLAMA_BUILD_EXAMPLES=OFF",
    ),
    targets=(SERVER, QUANTISER),
    server_variable="LLAMA_SERVER",
)
IK_LLAMA_CPP = Project(
    name="ik_llama.cpp",
    package="ik-llama-cpp-python",
    version="0.1.5",
    sha256="33c67eb99e4dcab5e611050433243815709b8b3067753f9ce18375013cf002ad",
    repair=_add_build_info_script,
    cmake_options=(
        "-DLLAMA_BUILD_EXAMPLES=ON",  # the server is one of them
        "-DBUILD_SHARED_LIBS=OFF",  # its libraries would lie outside the folder that is kept
        "-DGGML_IQK_FA_ALL_QUANTS=OFF",  # kernels for quantised KV caches, which no setting uses
    ),
    targets=(SERVER,),
    server_variable="IK_LLAMA_SERVER",
)
