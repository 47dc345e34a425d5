"""Builds of the kernels (``kernels/``) for each instruction set. The wheel build loads this file without Paceline.

All ``portable`` variants give bitwise identical results: they chain fused multiply-adds in a fixed order, whatever the
register width. ``native`` variants use a processor's bfloat16 instructions, which are faster and round differently.
``amx`` adds matmuls on tiles, which round in a third way.

A variant that the installed wheel lacks is compiled on first use.
"""

import hashlib
import os
import platform
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

PORTABLE = "portable"
NATIVE = "native"
AMX = "amx"
KERNELS_ENV = "PACELINE_KERNELS"  # forces one variant, or ``torch`` for none
SOURCES = Path(__file__).parent / "kernels"

# Part of the numerics class, and so of every stored prefix's key. Change them when a kernel's results change, and only
# then: a faster kernel must not invalidate caches. tests/kernels ties them to the recorded results.
NUMERICS_REVISIONS = {PORTABLE: "14e5dc8ecbf6e07e", NATIVE: "3443c4d69767b2ac"}
NUMERICS_REVISIONS[AMX] = f"{NUMERICS_REVISIONS[NATIVE]}.1"  # all but its matmuls are the native kernels
BLOCK_MATMUL_REVISION = "1"  # likewise, for models with block-quantised weights

# Contraction and reassociation are off, so that arithmetic runs exactly as written.
_FLAGS = ("-std=c++17", "-O3", "-ffp-contract=off", "-fopenmp", "-fPIC")
_SLOWEST_SOURCES = ("quantised", "matmul", "attention", "draw")  # compiled first, so that no core idles at the end
_MAX_COMPILERS = 4  # each takes up to half a gigabyte
_V3 = frozenset({"avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "movbe"})
_V4 = _V3 | {"avx512f", "avx512bw", "avx512cd", "avx512dq", "avx512vl"}
_DOTS = _V4 | {"avx512_bf16", "avx512vbmi", "avx512_vnni"}
_DOTS_FLAGS = ("-march=x86-64-v4", "-mavx512bf16", "-mavx512vbmi", "-mavx512vnni")


@dataclass(frozen=True, slots=True)
class Variant:
    name: str
    numerics: str
    machine: str  # as in platform.machine()
    cpu_flags: frozenset[str]  # required, as in /proc/cpuinfo
    flags: tuple[str, ...]  # for the compiler

    @property
    def identity(self) -> str:
        """Variants with equal identities give bitwise identical results."""
        return f"{self.numerics} {NUMERICS_REVISIONS[self.numerics]}"

    @property
    def key(self) -> str:
        """Identifies the compiled library: a hash of the source and the compiler flags."""
        digest = hashlib.sha256("\0".join((self.name, *_FLAGS, *self.flags)).encode())
        for source in sorted((*SOURCES.glob("*.cpp"), *SOURCES.glob("*.h"))):
            digest.update(source.name.encode() + b"\0" + source.read_bytes())
        return digest.hexdigest()[:16]

    @property
    def bundled(self) -> Path:
        """The library's path in a wheel."""
        return SOURCES / "built" / f"{self.name}-{self.key}.so"

    def build(self, compiler: str, target: Path, run: Callable[[Sequence[str]], None]) -> None:
        """Compile the library to ``target``, leaving object files beside it. ``run`` must raise if a command fails.

        The library links no OpenMP runtime, so that it uses the one torch has loaded, under whatever name.
        """
        sources = sorted(SOURCES.glob("*.cpp"))
        objects = {source: str(target.with_name(f"{source.stem}.o")) for source in sources}
        slowest_first = sorted(sources, key=lambda source: source.stem not in _SLOWEST_SOURCES)
        commands = [[compiler, *_FLAGS, *self.flags, "-c", str(path), "-o", objects[path]] for path in slowest_first]
        with ThreadPoolExecutor(min(_MAX_COMPILERS, os.cpu_count() or 1)) as pool:
            list(pool.map(run, commands))
        run([compiler, "-shared", *objects.values(), "-o", str(target)])


VARIANTS = (  # best first
    Variant("amx", AMX, "x86_64", _DOTS | {"amx_tile", "amx_bf16", "amx_int8"}, (*_DOTS_FLAGS, "-DPACELINE_AMX")),
    Variant("avx512bf16", NATIVE, "x86_64", _DOTS, _DOTS_FLAGS),
    Variant("avx512vnni", PORTABLE, "x86_64", _V4 | {"avx512_vnni"}, ("-march=x86-64-v4", "-mavx512vnni")),
    Variant("avx512", PORTABLE, "x86_64", _V4, ("-march=x86-64-v4",)),
    Variant("avxvnni", PORTABLE, "x86_64", _V3 | {"avx_vnni"}, ("-march=x86-64-v3", "-mavxvnni")),
    Variant("avx2", PORTABLE, "x86_64", _V3, ("-march=x86-64-v3",)),
    Variant("neondot", PORTABLE, "aarch64", frozenset({"asimd", "asimddp"}), ("-march=armv8.2-a+dotprod",)),
    Variant("neon", PORTABLE, "aarch64", frozenset({"asimd"}), ("-march=armv8-a",)),
    # One lane wide: the reference for the other variants.
    Variant("scalar", PORTABLE, "x86_64", _V3,
            ("-march=x86-64-v3", "-DPACELINE_LANES=1", "-fno-tree-vectorize")),
    Variant("scalar", PORTABLE, "aarch64", frozenset({"asimd"}),
            ("-march=armv8-a", "-DPACELINE_LANES=1", "-fno-tree-vectorize")),
)  # fmt: skip


def runnable(flags: frozenset[str], machine: str = platform.machine()) -> tuple[Variant, ...]:
    """Return the variants that a processor supports, best first."""
    return tuple(variant for variant in VARIANTS if variant.machine == machine and variant.cpu_flags <= flags)


def preferred(flags: frozenset[str], machine: str = platform.machine()) -> tuple[Variant, ...]:
    """Return a processor's best variant of each numerics. It uses no other, unless ``PACELINE_KERNELS`` forces one."""
    best: dict[str, Variant] = {}
    for variant in runnable(flags, machine):
        best.setdefault(variant.numerics, variant)
    return tuple(best.values())
