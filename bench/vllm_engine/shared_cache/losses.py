"""The agents of ``fleet`` lose one of their GPUs, once a quarter of the turns have ended.

Paceline has Redis here, so GPUs and conversations are half as large. Both servers are timed without a loss first.
A lost `vllm serve` still finishes the requests that it has.
"""

import asyncio
import os
import signal
from argparse import Namespace
from functools import partial
from pathlib import Path

import psutil
from paceline.local.child import ChildState
from paceline.local.cluster import LocalCluster

from bench.lib import stats
from bench.vllm_engine import servers
from bench.vllm_engine.shared_cache.clusters import full_redis
from bench.vllm_engine.shared_cache.fleet import KV_TOKENS, OFFLOADING, Fleet, Replay

LOSSES = {"drain": (signal.SIGTERM, 0.1), "kill": (signal.SIGKILL, 0.25)}  # with the most to compute again
LOST = "verifier-0"


async def lose_verifier(cluster: LocalCluster, run: Replay, signum: int, num_earlier_losses: int) -> int:
    """Return the tokens that were computed again."""
    async with asyncio.timeout(servers.TIMEOUT_S):
        while (lost := cluster.processes[LOST]).restarts < num_earlier_losses or lost.state is not ChildState.READY:  # noqa: ASYNC110
            await asyncio.sleep(servers.POLL_S)
    assert lost.pid is not None
    await asyncio.sleep(3.0)  # for the router to find it
    holding = asyncio.create_task(_hold_replacement(cluster, lost.pid))
    try:
        return (await run(partial(os.kill, lost.pid, signum))).computed_again
    finally:
        holding.cancel()


async def _hold_replacement(cluster: LocalCluster, lost_pid: int) -> None:
    """Keep a new verifier from loading on these cores, until cancelled. A lost `vllm serve` is not replaced either."""
    while (pid := cluster.processes[LOST].pid) in {lost_pid, None}:  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    replacement = psutil.Process(pid)
    replacement.suspend()
    try:
        await asyncio.Event().wait()
    finally:
        replacement.resume()


async def measure(arguments: Namespace, folder: Path) -> bool:
    fleet = Fleet(arguments, folder, KV_TOKENS // 2)
    computed_again = {}
    async with full_redis(round(2.4 * fleet.host_bytes)) as redis, fleet.paceline(redis) as (cluster, run):
        await fleet.turns_per_s("Paceline", run)
        for number, (loss, (signum, _)) in enumerate(LOSSES.items()):
            computed_again[loss] = await lose_verifier(cluster, run, signum, number)
            print(f"loss, Paceline, {loss}: {computed_again[loss]} tokens computed again")
    async with fleet.vllm(OFFLOADING) as run:
        await fleet.turns_per_s(OFFLOADING, run)
        theirs = (await run(lambda: None)).computed_again
    print(f"loss, {OFFLOADING}: {theirs} tokens computed again")
    met = True
    for loss, (_, bar) in LOSSES.items():
        share = computed_again[loss] / max(1, theirs)
        met &= stats.goal_at_most(f"loss, {loss}, tokens computed again against {OFFLOADING},", share, bar)
    return met
