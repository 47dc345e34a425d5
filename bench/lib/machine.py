"""Describes the machine and the commit for a report's header, and selects kernel variants."""

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

import torch
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.variants import KERNELS_ENV
from paceline.engine.hardware import processor

TORCH = "torch"
ROOT = Path(__file__).parents[2]
# The CPU flags by which Paceline, torch and llama.cpp select kernels: x86 first, then Arm.
_FLAGS = (
    "avx2", "fma", "f16c", "avx_vnni", "avx512f", "avx512bw", "avx512vl", "avx512vbmi", "avx512_vnni", "avx512_bf16",
    "avx512_fp16", "amx_bf16", "amx_int8", "asimd", "asimdhp", "asimddp", "i8mm", "bf16", "sve",
)  # fmt: skip
_GIT_TIMEOUT_S = 10.0


def description(threads: int | None) -> list[str]:
    """Return the header lines. ``threads`` is the thread count per engine, or None if the run has no such option."""
    flags = " ".join(flag for flag in _FLAGS if flag in processor().flags)
    return [
        f"commit {commit()}, {datetime.now(UTC):%Y-%m-%d}, load {os.getloadavg()[0]:.1f}",
        f"{processor().name}, {os.cpu_count()} CPUs; {flags or 'no known flags'}",
        f"{kernels()}; torch {torch.__version__}" + (f", {threads} threads" if threads else ""),
    ]


def kernels() -> str:
    """Describe the native bfloat16 kernels that the engine selects on this machine."""
    found = native.find(torch.bfloat16, torch.device("cpu"))
    if not isinstance(found, native.Kernels):
        return f"torch kernels only ({found.why})"
    available = ", ".join(variant.name for variant in native.variants())
    return f"kernels {found.variant.name} (of {available}), numerics {found.variant.numerics}"


@contextmanager
def forced_kernels(kernels: str) -> Iterator[None]:
    """Make engines loaded in the block use the named kernel variant. ``TORCH`` disables the native kernels."""
    previous = os.environ.get(KERNELS_ENV)
    os.environ[KERNELS_ENV] = kernels
    try:
        yield
    finally:
        os.environ.pop(KERNELS_ENV)
        if previous is not None:
            os.environ[KERNELS_ENV] = previous


def has_bf16_dots() -> bool:
    """Return whether the selected kernels use bfloat16 dot-product instructions. Some bars depend on this."""
    found = native.kernels(torch.bfloat16, torch.device("cpu"))
    return found is not None and found.uses_bf16_dot


def slug(text: str) -> str:
    """Convert text to a form that can be part of a file name."""
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")


def commit() -> str:
    """Return the checked-out commit, with a note if any file other than a report has uncommitted changes."""
    head = git("rev-parse", "--short=12", "HEAD")
    if head is None:
        return "unknown"
    changed = git("status", "--porcelain", "--", ".", ":!bench/results")
    return f"{head} with changes" if changed else head


def git(*arguments: str) -> str | None:
    """Return git's output, or None if git or the repository is missing."""
    try:
        result = subprocess.run(
            ["git", *arguments], cwd=ROOT, capture_output=True, text=True, timeout=_GIT_TIMEOUT_S, check=True
        )
    except OSError, subprocess.SubprocessError:
        return None
    return result.stdout.strip()
