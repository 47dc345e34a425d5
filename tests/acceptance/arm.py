"""Do the kernels' Arm variants compute the bits that x86's were recorded with?

Every function of the kernels, in both types and with all kinds of weights (tests/kernels/cases.py), compiled for Arm
and emulated by qemu. The bar: no byte differs. Needs g++-aarch64-linux-gnu and qemu-user.
"""

from __future__ import annotations

import sys

from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run
from tests.kernels import driving


def main() -> int:
    """Replay what was recorded on every variant."""
    with benchmark_run(base_parser(__doc__)) as arguments:
        lacking = driving.lacking_to_emulate()
        if lacking:
            print(f"cannot emulate Arm: {lacking}")
            return 1
        print("\n".join(driving.versions()), flush=True)
        replays = []
        for variant in driving.foreign():
            replays.append(driving.driver_emulated(variant).replay())
            print(f"{variant.name} ({' '.join(variant.flags)}): {replays[-1].output}", flush=True)
        met = bool(replays) and all(replay.same for replay in replays)
        print(f"bar: no byte differs, in {len(replays)} variants: {'met' if met else 'MISSED'}")
        return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
