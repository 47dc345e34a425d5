"""Compiles a variant of the kernels into the cache folder, for installs that do not include it.

Run as a module, it compiles this machine's best variant. It imports only the standard library, so that ``make run``
can compile while pip installs the packages.
"""

import os
import shutil
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from paceline.common.runtime.programs.reminders import Reminders
from paceline.common.types.errors import Unavailable
from paceline.engine.backends.cpu.variants import KERNELS_ENV, Variant, runnable
from paceline.engine.hardware import processor
from paceline.engine.loader import cache_folder, subprocesses

_LIBRARY = "kernels.so"
_MAX_SILENCE_S = 10.0


def permitted_variants() -> list[Variant]:
    """Return the variants that this processor runs and ``PACELINE_KERNELS`` allows, best first."""
    forced = os.environ.get(KERNELS_ENV, "")
    return [variant for variant in runnable(processor().flags) if forced in {"", variant.name}]


def compiled_library(variant: Variant, announce: Callable[[str], None]) -> Path:
    """Build the library unless it is cached. Raises Unavailable if the compiler is missing or fails."""
    compiler = shutil.which(os.environ.get("CXX", "c++"))
    if compiler is None:
        raise Unavailable("no C++ compiler was found to build the kernels with")

    def build(staging: Path) -> Path:
        announce(f"compiling the {variant.name} kernels, on their first use only")
        target = staging / "built"
        target.mkdir(mode=0o755)
        variant.build(compiler, target / _LIBRARY, _run)
        for object_file in target.glob("*.o"):
            object_file.unlink()
        (target / _LIBRARY).chmod(0o755)  # regardless of the umask
        return target

    folder = cache_folder.cache_root() / f"kernels-{variant.name}-{variant.key}"
    return cache_folder.ensure_built(folder, build, lambda line: None) / _LIBRARY


def _run(command: Sequence[str]) -> None:
    subprocesses.run_tool(list(command), "cannot build the kernels")


def _print(line: str) -> None:
    sys.stderr.write(f"{line}\n")


def main() -> None:
    candidates = permitted_variants()
    if not candidates:
        return
    try:
        with Reminders(_print, "compiling the kernels", _MAX_SILENCE_S) as report:
            compiled_library(candidates[0], report)
    except Unavailable as error:  # not fatal, because the engine also runs without the kernels
        _print(f"warning: {error}")


if __name__ == "__main__":
    main()
