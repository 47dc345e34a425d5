"""Measures the throughput of KV block transfers to and from Redis, and the cost of a lookup.

The run starts its own server. One process writes and reads values of 1 and 4 MiB, both raw and sealed (checksummed,
as KV blocks are). The timings are interleaved with those of redis-py and of redis-benchmark (Debian: redis-tools), all
over the same number of connections. Then 512 blocks are looked up: their longest cached prefix, and their locations in
the index.

Bars:
- Throughput is at least 0.6 of redis-benchmark's, and at least 0.4 with sealing.
- A lookup takes at most 2 round trips and 5 ms of CPU time.
"""

import asyncio
import os
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from itertools import product

from paceline.cache.prefixes.arena import Arena
from paceline.cache.prefixes.record import Record
from paceline.cache.prefixes.redis_store import RedisBlockStore, RedisIndex
from paceline.cache.prefixes.store import RecordLocation
from paceline.common.redis_client.client import RedisClient
from paceline.common.redis_client.local_server import LocalRedisServer
from redis.asyncio import BlockingConnectionPool, Redis

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.progress import track
from bench.lib.report import benchmark_run

SIZES_MIB = (1, 4)
BYTES_PER_TIMING = 128 << 20
CONNECTIONS = 4
SERVER_BYTES = 1 << 30
BUDGET_S = 60.0
MIN_THROUGHPUT_SHARE = 0.6
MIN_SEALED_THROUGHPUT_SHARE = 0.4
LOOKUP_BLOCKS = 512
NUM_LOOKUPS = 20
MAX_ROUND_TRIPS = 2
MAX_LOOKUP_CPU_MS = 5.0
KEY = b"k" * 32

Transfer = Callable[[bool, int, int], Awaitable[float]]
"""Takes ``(is_write, value_bytes, count)``, transfers that many values, and returns the seconds taken."""


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument(
        "--repeats",
        type=int,
        default=stats.MIN_REPEATS,
        help="timings per case, at least 5 (default: %(default)s, also with --quick)",
    )
    with benchmark_run(options) as arguments:
        if arguments.repeats < stats.MIN_REPEATS:
            options.error(f"expected --repeats {stats.MIN_REPEATS} or more")
        program = shutil.which("valkey-benchmark") or shutil.which("redis-benchmark")
        if program is None:
            options.error("redis-benchmark is not installed (Debian: redis-tools)")
        met = asyncio.run(measure(program, arguments.repeats))
    return 0 if met or not arguments.check else 1


async def measure(program: str, repeats: int) -> bool:
    async with await LocalRedisServer.start(max_bytes=SERVER_BYTES) as server:
        client = RedisClient(server.url, budget_s=BUDGET_S)
        await client.start()
        pool = BlockingConnectionPool.from_url(server.url, max_connections=CONNECTIONS)
        async with Redis.from_pool(pool) as redis_py:
            transfers = {
                "redis-benchmark": redis_benchmark_transfer(program, server.url),
                "paceline": store_transfer(client, is_sealed=False),
                "paceline, sealed": store_transfer(client, is_sealed=True),
                "redis-py": redis_py_transfer(redis_py),
            }
            met = await check_throughput(transfers, repeats)
        met &= await check_lookups(client)
        await client.close()
        return met


async def check_throughput(transfers: dict[str, Transfer], repeats: int) -> bool:
    met = True
    for size_mib, is_write in product(SIZES_MIB, (True, False)):  # writes first: they store the values to read
        case = f"{'write' if is_write else 'read'} {size_mib} MiB"
        value_bytes = size_mib << 20
        seconds: dict[str, list[float]] = {name: [] for name in transfers}
        for repeat in track(range(repeats + 1), case):
            for name, transfer in transfers.items():
                elapsed_s = await transfer(is_write, value_bytes, BYTES_PER_TIMING // value_bytes)
                if repeat:  # the first is a warm-up
                    seconds[name].append(elapsed_s)
        for name, times in seconds.items():
            print(f"{case}, {name}: {stats.spread([BYTES_PER_TIMING / 1e9 / elapsed_s for elapsed_s in times])} GB/s")
        for name, bar in (("paceline", MIN_THROUGHPUT_SHARE), ("paceline, sealed", MIN_SEALED_THROUGHPUT_SHARE)):
            share = stats.ratio(seconds["redis-benchmark"], seconds[name])
            met &= stats.goal_at_least(f"{case}, {name}, share of redis-benchmark's throughput", share, bar)
    return met


def redis_benchmark_transfer(program: str, url: str) -> Transfer:
    """Use the rate that redis-benchmark reports, which excludes its start-up."""

    async def transfer(is_write: bool, value_bytes: int, count: int) -> float:
        command = [program, "-s", url.removeprefix("unix://"), "-t", "set" if is_write else "get"]
        command += ["-d", str(value_bytes), "-n", str(count), "-c", str(CONNECTIONS), "--csv"]
        result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=True)
        requests_per_s = result.stdout.splitlines()[-1].split(",")[1].strip('"')
        return count / float(requests_per_s)

    return transfer


def store_transfer(client: RedisClient, *, is_sealed: bool) -> Transfer:
    """If ``is_sealed``, checksum each record when it is written, and verify it when it is read."""
    store, arena = RedisBlockStore(client), Arena.private(0)

    async def transfer_in_turn(is_write: bool, value_bytes: int, count: int) -> None:
        for _ in range(count):
            record = arena.allocate(KEY, value_bytes)
            assert record is not None
            if is_sealed and is_write:
                await asyncio.to_thread(record.seal)
            assert all(await (store.put([record]) if is_write else store.fetch([record])))
            if is_sealed and not is_write:
                await asyncio.to_thread(record.verify)

    async def transfer(is_write: bool, value_bytes: int, count: int) -> float:
        await store.put([Record.of(KEY, os.urandom(value_bytes))])
        started = time.perf_counter()
        await asyncio.gather(
            *(transfer_in_turn(is_write, value_bytes, count // CONNECTIONS) for _ in range(CONNECTIONS))
        )
        return time.perf_counter() - started

    return transfer


def redis_py_transfer(client: Redis) -> Transfer:
    async def transfer(is_write: bool, value_bytes: int, count: int) -> float:
        value = os.urandom(value_bytes)
        started = time.perf_counter()
        await asyncio.gather(*(client.set("plain", value) if is_write else client.get("plain") for _ in range(count)))
        return time.perf_counter() - started

    return transfer


async def check_lookups(client: RedisClient) -> bool:
    keys = [os.urandom(32) for _ in range(LOOKUP_BLOCKS)]
    location = RecordLocation(1, 2, 3, 4)
    store = RedisBlockStore(client)
    index = RedisIndex(client)
    await store.put([Record.of(key, b"state") for key in keys])
    await index.publish(dict.fromkeys(keys, location))
    met = True
    for name, lookup, expected in (
        ("longest prefix", store.contains, [True] * LOOKUP_BLOCKS),
        ("locations", index.find, [location] * LOOKUP_BLOCKS),
    ):
        round_trips_before = client.counts.round_trips
        cpu_ms = []
        for _ in range(NUM_LOOKUPS):
            started = time.process_time()
            result = await lookup(keys)
            cpu_ms.append(1e3 * (time.process_time() - started))
            # The client turns failures into misses, which are cheap and would meet the bar.
            assert result == expected, f"{name}: the lookup missed stored blocks"
        round_trips = (client.counts.round_trips - round_trips_before) / NUM_LOOKUPS
        label = f"{name} of {LOOKUP_BLOCKS} blocks"
        met &= stats.at_most(f"{label}, round trips", round_trips, MAX_ROUND_TRIPS)
        met &= stats.goal_at_most(f"{label}, median CPU ms", statistics.median(cpu_ms), MAX_LOOKUP_CPU_MS)
    return met


if __name__ == "__main__":
    sys.exit(main())
