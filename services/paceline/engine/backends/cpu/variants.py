"""The kernels' variants: one source (``kernels/``), compiled for each kind of processor. Imports nothing of Paceline.

A variant belongs to a numerics class. All that is ``portable`` computes the same bits: chains of fused multiply-adds
in a fixed order, which no width of registers changes. ``native`` is what one kind of processor has for bfloat16,
faster, with bits of its own.

Wheels carry the variants of their platform; elsewhere they are built when they are first needed.
"""

from __future__ import annotations

import hashlib
import platform
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

PORTABLE, NATIVE = "portable", "native"
SOURCES = Path(__file__).parent / "kernels"
CARRIED = SOURCES / "built"  # where wheels have them

# Part of the numerics class, and so of every stored prefix's key. Change them when a kernel's results change, and only
# then: a faster kernel must not invalidate caches. tests/kernels ties them to the recorded results.
NUMERICS_REVISIONS = {PORTABLE: "14e5dc8ecbf6e07e", NATIVE: "3443c4d69767b2ac"}

# No contraction and no reassociation: what is computed must be what is written, in that order.
_FLAGS = ("-std=c++17", "-O3", "-ffp-contract=off", "-fopenmp", "-fPIC")
_V3 = frozenset({"avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "movbe"})
_V4 = _V3 | {"avx512f", "avx512bw", "avx512cd", "avx512dq", "avx512vl"}
_DOTS = _V4 | {"avx512_bf16", "avx512vbmi", "avx512_vnni"}

Run = Callable[[Sequence[str]], None]  # a command; raises what the caller wants if it fails


@dataclass(frozen=True, slots=True)
class Variant:
    """One way to compile the kernels."""

    name: str
    numerics: str
    machine: str  # as platform.machine() says
    needs: frozenset[str]  # flags of the processor
    flags: tuple[str, ...]

    @property
    def identity(self) -> str:
        """Variants with equal identities compute the same bits."""
        return f"{self.numerics} {NUMERICS_REVISIONS[self.numerics]}"

    @property
    def key(self) -> str:
        """Identifies the compiled library: a hash of the source and the compiler flags."""
        digest = hashlib.sha256("\0".join((self.name, *_FLAGS, *self.flags)).encode())
        for source in sorted((*SOURCES.glob("*.cpp"), *SOURCES.glob("*.h"))):
            digest.update(source.name.encode() + b"\0" + source.read_bytes())
        return digest.hexdigest()[:16]

    @property
    def carried(self) -> Path:
        """Where a wheel has it."""
        return CARRIED / f"{self.name}-{self.key}.so"

    def build(self, compiler: str, target: Path, run: Run) -> None:
        """Compile it to ``target``, with objects beside it.

        The library names no OpenMP runtime: it uses the one that torch has brought along, whatever that is called.
        """
        objects = []
        for source in sorted(SOURCES.glob("*.cpp")):
            objects.append(str(target.with_name(f"{source.stem}.o")))
            run([compiler, *_FLAGS, *self.flags, "-c", str(source), "-o", objects[-1]])
        run([compiler, "-shared", *objects, "-o", str(target)])


VARIANTS = (  # the best first
    Variant("avx512bf16", NATIVE, "x86_64", _DOTS,
            ("-march=x86-64-v4", "-mavx512bf16", "-mavx512vbmi", "-mavx512vnni")),
    Variant("avx512", PORTABLE, "x86_64", _V4, ("-march=x86-64-v4",)),
    Variant("avx2", PORTABLE, "x86_64", _V3, ("-march=x86-64-v3",)),
    Variant("neon", PORTABLE, "aarch64", frozenset({"asimd"}), ("-march=armv8-a",)),
    # A lane at a time: what the others are compared with.
    Variant("scalar", PORTABLE, "x86_64", _V3,
            ("-march=x86-64-v3", "-DPACELINE_LANES=1", "-fno-tree-vectorize")),
    Variant("scalar", PORTABLE, "aarch64", frozenset({"asimd"}),
            ("-march=armv8-a", "-DPACELINE_LANES=1", "-fno-tree-vectorize")),
)  # fmt: skip


def runnable(flags: frozenset[str], machine: str = platform.machine()) -> tuple[Variant, ...]:
    """The variants a processor can run, the best first."""
    return tuple(each for each in VARIANTS if each.machine == machine and each.needs <= flags)
