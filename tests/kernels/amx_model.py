"""Builds the AMX kernels on the scalar model of their instructions (amx_model.h), so that they run on any processor."""

import ctypes
import hashlib
import os
from functools import cache
from pathlib import Path

import torch
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.variants import AMX, SOURCES, VARIANTS
from paceline.engine.loader import cache_folder, subprocesses

from tests.models.engine_tiny import variant_kernels

VARIANT = next(variant for variant in VARIANTS if variant.numerics == AMX)
MODEL = Path(__file__).with_suffix(".h")
COMPILER = os.environ.get("CXX", "c++")
_UNITS = ("amx_dense", "amx_blocks", "matmul", "layers", "limits")  # the others come from the vector kernels' library
_FLAGS = ("-std=c++17", "-O1", "-w", "-ffp-contract=off", "-fopenmp", "-fPIC", "-DPACELINE_AMX")


def vector_kernels() -> native.Kernels:
    """A variant that unpacks block formats as the AMX build does."""
    name = next(variant.name for variant in native.variants() if variant.name in {"avx512vnni", "scalar"})
    return variant_kernels(name, torch.bfloat16)


@cache
def library() -> ctypes.CDLL:
    base = vector_kernels()

    def build(staging: Path) -> Path:
        source, compiled, target = staging / "all.cpp", staging / "all.o", staging / "built"
        source.write_text("".join(f'#include "{SOURCES / unit}.cpp"\n' for unit in _UNITS))
        target.mkdir()
        compile_with(*_FLAGS, *base.variant.flags, "-include", MODEL, "-c", source, "-o", compiled)
        compile_with("-shared", compiled, base.library._name, "-o", target / "kernels.so")
        return target

    key = hashlib.sha256(repr((base.library._name, _UNITS, _FLAGS, MODEL.read_text())).encode()).hexdigest()[:16]
    folder = cache_folder.ensure_built(cache_folder.cache_root() / f"amx-model-{key}", build, lambda line: None)
    return ctypes.CDLL(str(folder / "kernels.so"))


def compile_with(*arguments: str | Path) -> None:
    subprocesses.run_tool([COMPILER, *map(str, arguments)], "cannot compile")
