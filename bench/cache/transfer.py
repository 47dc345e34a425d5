"""How fast blocks travel to Redis and back, beside the server's own benchmark and redis-py, and what a lookup costs.

A server is started for it. Values of 1 and 4 MiB are written and read from one process, over as many connections as
``redis-benchmark`` uses (Debian: redis-tools), each in its turn: as they are; and sealed out of pages and unsealed, as
blocks are. Then the longest prefix of 512 blocks is looked up, and where they lie.

The bars: at least 0.6 of redis-benchmark's throughput, 0.4 with sealing; at most 2 round trips and 5 ms of CPU for a
lookup.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable

from paceline.cache.blocks import seal, unseal
from paceline.cache.redis_store import RedisIndex, RedisStore
from paceline.cache.store import RecordLocation
from paceline.redis_client.client import RedisClient
from paceline.redis_client.local_server import LocalRedisServer
from redis.asyncio import BlockingConnectionPool, Redis

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.progress import progress
from bench.lib.report import benchmark_run

SIZES_MIB = (1, 4)
MOVED_BYTES = 128 << 20
"""In each direction, each time."""
PAGES = 16
CONNECTIONS = 4
MAX_BYTES = 1 << 30
BUDGET_S = 60.0
BAR, SEALED_BAR = 0.6, 0.4
BLOCKS, LOOKUPS = 512, 20
ROUND_TRIPS_BAR, CPU_BAR_MS = 2, 5.0
KEY = b"k" * 32

Move = Callable[[bool, int, int], Awaitable[float]]
"""Moves a number of values of a size, in bytes; writes them if the first argument says so. Returns seconds."""


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--repeats", type=int, default=stats.MIN_REPEATS, help="5 or more (default: %(default)s)")
    with benchmark_run(options) as arguments:
        if arguments.repeats < stats.MIN_REPEATS:
            options.error(f"expected --repeats {stats.MIN_REPEATS} or more")
        program = shutil.which("valkey-benchmark") or shutil.which("redis-benchmark")
        if program is None:
            options.error("expected redis-benchmark on this machine (Debian: redis-tools)")
        met = asyncio.run(measured(program, arguments.repeats))
    return 0 if met or not arguments.check else 1


async def measured(program: str, repeats: int) -> bool:
    """Print everything, and whether the bars are met."""
    async with await LocalRedisServer.start(max_bytes=MAX_BYTES) as server:
        shards = RedisClient(server.url, budget_s=BUDGET_S)
        await shards.start()
        pool = BlockingConnectionPool.from_url(server.url, max_connections=CONNECTIONS)
        async with Redis.from_pool(pool) as client:
            moves = {
                "redis-benchmark": judged_by(program, server.url),
                "paceline": plain(shards),
                "paceline, sealed": sealed(shards),
                "redis-py": theirs(client),
            }
            met = await transport(moves, repeats)
        met &= await lookups(shards)
        await shards.close()
        return met


async def transport(moves: dict[str, Move], repeats: int) -> bool:
    """Everybody in turn, size by size, to and fro."""
    met = True
    with progress("transport", 2 * len(SIZES_MIB) * (repeats + 1)) as done:
        for mib in SIZES_MIB:
            for writes in (True, False):
                seconds: dict[str, list[float]] = {name: [] for name in moves}
                for number in range(repeats + 1):
                    for name, move in moves.items():
                        taken = await move(writes, mib << 20, MOVED_BYTES // (mib << 20))
                        if number:  # the first is a warm-up
                            seconds[name].append(taken)
                    done()
                met &= told(f"{'write' if writes else 'read'} {mib} MiB", seconds)
    return met


def told(what: str, seconds: dict[str, list[float]]) -> bool:
    """Print GB/s, and whether the bars are met."""
    for name, taken in seconds.items():
        print(f"{what}, {name}: {stats.spread([MOVED_BYTES / 1e9 / each for each in taken])} GB/s")
    judge = seconds["redis-benchmark"]
    met = stats.at_least(f"{what}, of redis-benchmark's throughput", stats.ratio(judge, seconds["paceline"]), BAR)
    with_sealing = stats.ratio(judge, seconds["paceline, sealed"])
    return stats.at_least(f"{what}, sealed, of redis-benchmark's throughput", with_sealing, SEALED_BAR) and met


def judged_by(program: str, url: str) -> Move:
    """The server's own benchmark, which times itself."""

    async def move(writes: bool, size: int, count: int) -> float:
        command = [program, "-s", url.removeprefix("unix://"), "-t", "set" if writes else "get", "-d", str(size)]
        asked = [*command, "-n", str(count), "-c", str(CONNECTIONS), "--csv"]
        ran = await asyncio.to_thread(subprocess.run, asked, capture_output=True, text=True, check=True)
        per_second = ran.stdout.splitlines()[-1].split(",")[1].strip('"')
        return count / float(per_second)

    return move


def plain(shards: RedisClient) -> Move:
    """Records as they are."""
    store = RedisStore(shards)

    async def move(writes: bool, size: int, count: int) -> float:
        record = (os.urandom(size),)
        began = time.perf_counter()
        if writes:
            assert all(await asyncio.gather(*(store.put(KEY, record, None) for _ in range(count))))
        else:
            for _ in range(count // CONNECTIONS):
                assert None not in await store.fetch([KEY] * CONNECTIONS)
        return time.perf_counter() - began

    return move


def sealed(shards: RedisClient) -> Move:
    """Records made out of pages, with checksums, and checked when they are read."""
    store = RedisStore(shards)

    async def move(writes: bool, size: int, count: int) -> float:
        pages = [os.urandom(size // PAGES) for _ in range(PAGES)]
        if not writes:
            await store.put(KEY, seal(KEY, pages), None)
        began = time.perf_counter()
        for _ in range(count // CONNECTIONS):
            if writes:
                assert all(await asyncio.gather(*(store.put(KEY, seal(KEY, pages), None) for _ in range(CONNECTIONS))))
            else:
                for record in await store.fetch([KEY] * CONNECTIONS):
                    assert record is not None
                    unseal(KEY, record)
        return time.perf_counter() - began

    return move


def theirs(client: Redis) -> Move:
    """redis-py as it comes."""

    async def move(writes: bool, size: int, count: int) -> float:
        value = os.urandom(size)
        began = time.perf_counter()
        await asyncio.gather(*(client.set("theirs", value) if writes else client.get("theirs") for _ in range(count)))
        return time.perf_counter() - began

    return move


async def lookups(shards: RedisClient) -> bool:
    """What it costs to find out how much of a prefix there is, and where its blocks lie."""
    keys = [os.urandom(32) for _ in range(BLOCKS)]
    store, index = RedisStore(shards), RedisIndex(shards)
    await asyncio.gather(*(store.put(key, seal(key, [b"state"]), None) for key in keys))
    await index.publish({key: RecordLocation(1, 2, 3, 4) for key in keys})
    met = True
    for what, look in {"longest prefix": store.match_prefix, "places": index.find}.items():
        trips = shards.counts.round_trips
        cpu_ms = []
        for _ in range(LOOKUPS):
            began = time.process_time()
            await look(keys)
            cpu_ms.append(1e3 * (time.process_time() - began))
        each = (shards.counts.round_trips - trips) / LOOKUPS
        good = each <= ROUND_TRIPS_BAR and statistics.median(cpu_ms) <= CPU_BAR_MS
        print(f"bar: {what} of {BLOCKS} blocks in at most {ROUND_TRIPS_BAR} round trips and {CPU_BAR_MS:g} ms of CPU: "
              f"{each:g} and {stats.spread(cpu_ms)} {'met' if good else 'MISSED'}")  # fmt: skip
        met &= good
    return met


if __name__ == "__main__":
    sys.exit(main())
