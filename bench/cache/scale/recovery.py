"""A verifier serves requests while it recovers a full folder and publishes it to the shared index."""

import asyncio
import re
import shutil
from pathlib import Path

from paceline.cache.prefixes.segment_folder import METADATA_FILE, SUFFIX

from bench.cache.scale.fill_folder import segment_path
from bench.cache.scale.fixtures import Fixtures
from bench.cache.scale.load import LoadedVerifier, start_verifier
from bench.cache.segments import drop_page_cache
from bench.lib import stats

MAX_INDEX_MB = 400
MIN_RECOVERED_SHARE = 0.95  # the verifier's own writes evict a few segments
RECOVERY_TIMEOUT_S = 3600.0  # only ends a hang
POLL_S = 0.1


async def measure(fixtures: Fixtures) -> bool:
    full, cluster = fixtures.folder, (await fixtures.index()).cluster
    empty = fixtures.root / "empty"
    empty.mkdir()
    shutil.copy(full.path / METADATA_FILE, empty)  # the same folder id, so that its segments are valid in both
    async with start_verifier("folder", folder=empty) as verifier:
        expected = await verifier.first_responses()
        await verifier.run_phase("with an empty folder", expected)
        baseline_mb = verifier.memory.resident
        met = [verifier.check_responses()]
    append_segments(empty, full.path)
    drop_page_cache(full.path)

    num_keys = await cluster.num_keys()
    async with start_verifier(
        "folder", folder=full.path, folder_bytes=full.budget_bytes, redis=cluster.url
    ) as verifier:
        during = await verifier.run_phase("during recovery", expected, wait_for_recovery(verifier))
        num_published = await cluster.num_keys() - num_keys
        await verifier.run_phase("after recovery", expected)
        num_recovered = await wait_for_recovery(verifier)
        peak_mb = verifier.memory.peak
    print(f"recovered {num_recovered:,} records; the Cluster gained {num_published:,} keys")
    print(f"verifier's peak anonymous memory: {peak_mb:.0f} MB, against {baseline_mb:.0f} MB with an empty folder")
    met += [
        verifier.check_responses(),
        stats.at_least("blocks served from the folder during recovery", during.blocks["read"], 1),
        stats.at_least("share of the records recovered", num_recovered / full.num_records, MIN_RECOVERED_SHARE),
        stats.at_most("verifier's peak memory for the index, MB,", peak_mb - baseline_mb, MAX_INDEX_MB),
    ]
    return all(met)


def append_segments(source: Path, target: Path) -> None:
    """Make the segments of ``source`` the newest of ``target``, as if they were written just before a restart."""
    newest = max(int(path.stem) for path in target.glob(f"*{SUFFIX}"))
    for number, path in enumerate(sorted(source.glob(f"*{SUFFIX}")), newest + 1):
        path.rename(segment_path(target, number))


async def wait_for_recovery(verifier: LoadedVerifier) -> int:
    """Return the number of records that the verifier reports at the end of its recovery."""
    async with asyncio.timeout(RECOVERY_TIMEOUT_S):
        while True:
            if match := re.search(r"recovered (\d+) records", verifier.log):
                return int(match[1])
            await asyncio.sleep(POLL_S)
