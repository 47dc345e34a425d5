"""Measures the caches with the record counts of terabytes, against a tenth of that size.

Counts are real, but records are small, so that transfers do not hide the cost of the indexes. The two sizes take turns.

folder        One node's folder with the records and segments of 2 TB of 1 MiB blocks. Each record takes 4 KiB.
index         The index of 38 TB of Qwen3-4B blocks in a Redis Cluster of three shards, all on this machine.
recovery      A verifier on the fake engine starts on that folder and index, and is under load while it recovers.
shards        Under load, that Cluster gains a shard. Then one without a replica is killed, and restarts empty.
target_cache  A million samples of 8 tokens, in as many shards as 38 TB take.

Bars:
- A look-up, a write at full capacity and sampling a training batch take at most 1.5 times as long as at a tenth.
- Recovering a folder and opening a target cache take at most 12 times as long.
- The index adds at most 400 MB to a verifier's peak memory, and the verifier serves blocks during recovery.
- No request fails or differs from its uncached response, and no record, entry or sample is wrong.

A full run needs 9 GB of disk and 4 GB of memory. --quick uses a twentieth of every count.
"""

import asyncio
import sys
import tempfile
from collections.abc import Collection
from contextlib import aclosing
from pathlib import Path

from bench.cache.scale import folder, index, recovery, shards, target_cache
from bench.cache.scale.fixtures import Fixtures
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.progress import log_elapsed
from bench.lib.report import benchmark_run

CASES = {
    "folder": folder.measure,
    "index": index.measure,
    "recovery": recovery.measure,
    "shards": shards.measure,  # the last to use the Cluster, because it loses entries
    "target_cache": target_cache.measure,
}
MIN_SCALE = 0.01  # the smaller folder still needs a few segments


async def measure(cases: Collection[str], root: Path, scale: float) -> bool:
    met = []
    async with aclosing(Fixtures(root, scale)) as fixtures:
        for name, case in CASES.items():
            if name in cases:
                print(f"\n{name}", flush=True)
                met.append(await case(fixtures))
                log_elapsed(f"{name} finished")
    return all(met)


def main() -> int:
    options = base_parser(__doc__)
    add = options.add_argument
    add("--cases", nargs="+", choices=CASES, default=list(CASES), help="cases to run (default: all)")
    add("--scale", type=float, default=SampleSize(1.0, quick=0.05), help="factor on all counts (default: %(default)s)")
    add("--folder", type=Path, help="a folder on the disk to test (default: the temporary folder)")
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory(dir=arguments.folder) as root:
        if not arguments.scale >= MIN_SCALE:
            options.error(f"--scale: expected at least {MIN_SCALE}, got {arguments.scale}")
        met = asyncio.run(measure(arguments.cases, Path(root), arguments.scale))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
