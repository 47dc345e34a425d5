"""The source to compare with, which gets this checkout's stand-in engines so that only the services differ."""

from __future__ import annotations

import hashlib
import shutil
from argparse import Namespace
from pathlib import Path

from paceline.engine.loader import cache_folder

from bench.lib.checkout import BASELINE, RELEASE_0_4, SOURCE_FOLDERS, THIS, release_checkout, source_digest
from bench.lib.machine import ROOT
from bench.lib.progress import log_elapsed

_FOLDERS = (*SOURCE_FOLDERS, "bench")
_ENGINES = (
    "services/paceline/engine/fake/*.py",
    "services/paceline/sampling/noise.py",
    "services/paceline/round_simulator/replay.py",
)
# Our engines and the call counter import these by their present names.
_RENAMED_MODULES = {
    "paceline.runtime.resources": "paceline.runtime.machine.resources",
    "paceline.simulation": "paceline.round_simulator",
}
_CLOCK_FILE = "services/paceline/round_simulator/events.py"
# Our engines count their work on the clock. The baseline's simulator needs the other fields of its own.
_COUNTING_CLOCK = """
class StepClock(StepClock):
    num_steps = 0
    num_rows = 0
"""


def checkouts(arguments: Namespace) -> dict[str, Path]:
    """Return the sides of a comparison, and name the baseline in the report."""
    if arguments.alone:
        return {THIS: ROOT}
    name = arguments.against.name if arguments.against else "release 0.4.0"
    print(f"the baseline is {name}, with this checkout's stand-in engines and client")
    return {THIS: ROOT, BASELINE: _with_our_engines(arguments.against or release_checkout(RELEASE_0_4, _FOLDERS))}


def _with_our_engines(checkout: Path) -> Path:
    engines = sorted(path for pattern in _ENGINES for path in ROOT.glob(pattern))

    def build(staging: Path) -> Path:
        for folder in _FOLDERS:
            shutil.copytree(checkout / folder, staging / "source" / folder)
        _rename_modules(staging / "source")
        for path in engines:
            shutil.copy(path, staging / "source" / path.relative_to(ROOT))
        with (staging / "source" / _CLOCK_FILE).open("a") as source:
            source.write(_COUNTING_CLOCK)
        return staging / "source"

    digest = hashlib.sha256(b"".join(map(Path.read_bytes, engines)) + _COUNTING_CLOCK.encode()).hexdigest()[:12]
    name = f"pace-{source_digest(checkout)}-{digest}"
    return cache_folder.ensure_built(cache_folder.cache_root().absolute() / "bench" / name, build, log_elapsed)


def _rename_modules(checkout: Path) -> None:
    """Move the modules that still have their released names, and update the imports of them."""
    for old_name, new_name in _RENAMED_MODULES.items():
        old_path = checkout / "services" / old_name.replace(".", "/")
        new_path = checkout / "services" / new_name.replace(".", "/")
        for suffix in ("", ".py"):  # a package or a module
            if old_path.with_suffix(suffix).exists():
                new_path.parent.mkdir(exist_ok=True)
                old_path.with_suffix(suffix).rename(new_path.with_suffix(suffix))
        for path in checkout.rglob("*.py"):
            source = path.read_text(encoding="utf-8")
            path.write_text(source.replace(f"from {old_name}", f"from {new_name}"), encoding="utf-8")
