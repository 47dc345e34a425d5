"""What a bench runs on, in words: no figure means anything without it."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

import torch
from paceline.engine.backends.cpu import native
from paceline.engine.hardware import processor

TORCH = "torch"
ROOT = Path(__file__).parents[2]
# What kernels, torch's and llama.cpp's included, are chosen by: x86's names, then ARM's.
_FLAGS = (
    "avx2", "fma", "f16c", "avx_vnni", "avx512f", "avx512bw", "avx512vl", "avx512vbmi", "avx512_vnni", "avx512_bf16",
    "avx512_fp16", "amx_bf16", "amx_int8", "asimd", "asimdhp", "asimddp", "i8mm", "bf16", "sve",
)  # fmt: skip
_GIT_LIMIT_S = 10.0


def description(threads: int | None) -> list[str]:
    """Processor, kernels, torch, load and commit as lines; ``threads`` are every engine's, if there are any."""
    flags = " ".join(flag for flag in _FLAGS if flag in processor().flags)
    return [
        f"commit {commit()}, {datetime.now(UTC):%Y-%m-%d}, load {os.getloadavg()[0]:.1f}",
        f"{processor().name}, {os.cpu_count()} CPUs; {flags or 'no flags known'}",
        f"{kernels()}; torch {torch.__version__}" + (f", {threads} threads" if threads else ""),
    ]


def kernels() -> str:
    """The engine's own kernels in bfloat16, as they are chosen here."""
    found = native.find(torch.bfloat16, torch.device("cpu"))
    if not isinstance(found, native.Kernels):
        return f"no kernels but torch's ({found.why})"
    runs = ", ".join(variant.name for variant in native.variants())
    return f"kernels {found.variant.name} (of {runs}), numerics {found.variant.numerics}"


@contextmanager
def forced_kernels(kernels: str) -> Iterator[None]:
    """What loads an engine in the block finds no kernels but those of a variant, or ``TORCH``'s, which are none."""
    before = os.environ.get(native.KERNELS_ENV)
    os.environ[native.KERNELS_ENV] = kernels
    try:
        yield
    finally:
        os.environ.pop(native.KERNELS_ENV)
        if before is not None:
            os.environ[native.KERNELS_ENV] = before


def has_bf16_dots() -> bool:
    """Whether the kernels have dot products of bfloat16 here, which some bars go by."""
    found = native.kernels(torch.bfloat16, torch.device("cpu"))
    return found is not None and found.uses_bf16_dot


def slug(text: str) -> str:
    """A text as part of a file's name."""
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")


def commit() -> str:
    """The commit that is checked out, and whether anything but reports has been changed since."""
    head = _git("rev-parse", "--short=12", "HEAD")
    if head is None:
        return "unknown"
    changed = _git("status", "--porcelain", "--", ".", ":!bench/results")
    return f"{head} with changes" if changed else head


def _git(*arguments: str) -> str | None:
    """What git prints; None where there is no git, or no repository."""
    try:
        done = subprocess.run(
            ["git", *arguments], cwd=ROOT, capture_output=True, text=True, timeout=_GIT_LIMIT_S, check=True
        )
    except (OSError, subprocess.SubprocessError):
        return None
    return done.stdout.strip()
