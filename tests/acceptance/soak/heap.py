"""Heap snapshots of the permanent members, which say what their memory holds."""

import json
import os
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from bench.lib import stats
from tests.acceptance.soak.probe import sitecustomize as probe
from tests.support.waiting import until

NUM_OWNERS = 5
# The cluster makes these tables small enough to fill in the first half. See docs/design/failures.md.
BOUNDED_OWNERS = (
    "Affinity._verifiers",
    "Reuse._was_reused",
    "Tier._written",
    "LocationTable._buckets",
    "SegmentFolder._segments",
)
MAX_TABLE_GROWTH_MB = 0.2  # with their default sizes, they grow by 4 MB
MAX_OTHER_GROWTH_MB = 1  # one request id for each response of a member would exceed it


class Snapshot(NamedTuple):
    """Sizes in bytes. Python objects over 512 bytes are part of ``malloc_used`` too."""

    live: Mapping[str, int]  # Python objects, by the attribute that holds them
    garbage: Mapping[str, int]  # those in unreachable cycles
    malloc_used: int
    malloc_free: int  # freed, but still part of glibc's arenas

    @property
    def table_bytes(self) -> int:
        return sum(self.live.get(owner, 0) for owner in BOUNDED_OWNERS)

    @property
    def other_live_bytes(self) -> int:
        return sum(size for owner, size in self.live.items() if owner not in BOUNDED_OWNERS)

    def totals(self) -> dict[str, int]:
        return {
            "bounded tables": self.table_bytes,
            "other live objects": self.other_live_bytes,
            "uncollected cycles": sum(self.garbage.values()),
            "malloc, in use": self.malloc_used,
            "malloc, free": self.malloc_free,
        }


Snapshots = Mapping[str, Snapshot]  # by role


def probed_environment(environment: Mapping[str, str], folder: Path) -> dict[str, str]:
    """Return an environment in which processes answer ``take_snapshot``."""
    return {
        **environment,
        "PYTHONPATH": os.pathsep.join((str(Path(probe.__file__).parent), environment["PYTHONPATH"])),
        "GRPC_ENABLE_FORK_SUPPORT": "0",  # its fork handlers would restart the service's threads
        probe.FOLDER_VARIABLE: str(folder),
    }


async def take_snapshot(pid: int, folder: Path, name: str) -> Snapshot:
    """The snapshot stays in the folder as heap-NAME.json."""
    written = folder / f"{pid}.json"
    os.kill(pid, probe.SNAPSHOT_SIGNAL)
    await until(written.exists, f"the heap snapshot {name}")
    kept = written.rename(folder / f"heap-{name}.json")
    return Snapshot(**json.loads(kept.read_text()))


def grown_owners(before: Snapshot, after: Snapshot) -> list[tuple[str, int]]:
    return (Counter(after.live) - Counter(before.live)).most_common(NUM_OWNERS)


def print_snapshots(start: Snapshots, halfway: Snapshots, end: Snapshots) -> None:
    print(f"\n{'heap snapshots, MB':40}    start  halfway      end")
    for role in end:
        totals = [snapshots[role].totals() for snapshots in (start, halfway, end)]
        for part in totals[0]:
            print(f"{f'{role}: {part}':40}", *(f"{total[part] / 1e6:9.2f}" for total in totals), sep="")
    for role in end:
        owners = (f"{owner} {size / 1e3:.0f} kB" for owner, size in grown_owners(halfway[role], end[role]))
        print(f"{role}, grown most in the second half: {', '.join(owners)}")


def check_leaks(halfway: Snapshots, end: Snapshots) -> bool:
    met = True
    for role in end:
        growth_mb = (end[role].other_live_bytes - halfway[role].other_live_bytes) / 1e6
        name = f"{role}: growth of other live objects in the second half, MB,"
        met &= stats.at_most(name, growth_mb, MAX_OTHER_GROWTH_MB)
    return met


def check_tables_are_full(halfway: Snapshots, end: Snapshots) -> bool:
    growth_mb = max(end[role].table_bytes - halfway[role].table_bytes for role in end) / 1e6
    return stats.at_most("growth of a service's bounded tables in the second half, MB,", growth_mb, MAX_TABLE_GROWTH_MB)
