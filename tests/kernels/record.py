"""Rewrites the recorded results. Run it only after changing the kernels' numerics on purpose.

    python -m tests.kernels.record

The results come from this machine's portable variants, which must agree.
"""

import ctypes
import sys

from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.variants import Variant

from tests.kernels.calls import Case, file_of
from tests.kernels.cases import all_cases
from tests.kernels.driving import RECORDED, portable_here


def run(variant: Variant) -> list[Case]:
    library = native.load(variant)
    assert isinstance(library, ctypes.CDLL), library
    cases = all_cases()
    for case in cases:
        case.run(library)
    return cases


def main() -> int:
    """Write the file, or return 1 if the variants disagree."""
    found = {variant.name: file_of(run(variant)) for variant in portable_here()}
    if len(found) < 2 or len(set(found.values())) > 1:
        sys.stdout.write(f"expected two or more variants with the same bits, got {', '.join(found)}\n")
        return 1
    RECORDED.write_bytes(next(iter(found.values())))
    sys.stdout.write(f"{RECORDED}: {RECORDED.stat().st_size} bytes, from {', '.join(found)}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
