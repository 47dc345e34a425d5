"""Checks that the Arm kernel variants reproduce, bit for bit, the outputs that were recorded on x86.

Every kernel function runs in both dtypes and with every weight format (tests/kernels/cases.py), cross-compiled for Arm
and emulated by qemu. This needs g++-aarch64-linux-gnu and qemu-user. The cases are small, so --quick changes nothing.

The bar: no byte differs.
"""

import sys

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run
from tests.kernels import driving


def main() -> int:
    with benchmark_run(base_parser(__doc__)) as arguments:
        if missing := driving.lacking_to_emulate():
            print(f"cannot emulate Arm: {missing}")
            return 1
        print("\n".join(driving.versions()), flush=True)
        replays = []
        for variant in driving.foreign():
            print(f"{variant.name}: compiling and emulating", file=sys.stderr, flush=True)
            replays.append(driving.driver_emulated(variant).replay())
            print(f"{variant.name} ({' '.join(variant.flags)}): {replays[-1].output}", flush=True)
        identical = bool(replays) and all(replay.same for replay in replays)
        met = stats.bars({f"no byte differs, in {len(replays)} variants:": identical})
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
