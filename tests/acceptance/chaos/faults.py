"""Faults for a local cluster: its processes are killed, paused, terminated or drained."""

import asyncio
import os
import signal
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import psutil
from paceline.local.child import ChildState
from redis.asyncio import Redis
from redis.exceptions import RedisError

from tests.e2e.hosting import HostedCluster
from tests.support.waiting import running, until

SelectPids = Callable[[HostedCluster], Awaitable[list[int]]]
"""Selects the processes that a fault hits, at the moment of injection."""
Action = Callable[[HostedCluster, Sequence[int]], Awaitable[None]]
"""Acts on processes, and returns once the cluster has recovered."""


@dataclass(frozen=True, slots=True)
class Fault:
    name: str
    select_pids: SelectPids
    action: Action

    async def inject(self, hosted: HostedCluster) -> None:
        """Inject the fault, and return once the cluster has recovered."""
        pids = await self.select_pids(hosted)
        if not pids:
            raise LookupError(f"{self.name}: found no running process to act on")
        await self.action(hosted, pids)


# Selectors ------------------------------------------------------------------------------------------------------------


def busiest_worker(side: str) -> SelectPids:
    """Select the verifier or draft worker with the most sessions."""

    async def select(hosted: HostedCluster) -> list[int]:
        num_sessions = Counter[str]()
        for status in (await hosted.statuses(wanted=1)).values():
            for worker in status["stats"]["workers"]:
                if worker["side"] == side:
                    num_sessions[worker["address"]] += worker["sessions"]
        ((address, _),) = num_sessions.most_common(1)
        return _running_pids(hosted, hosted.worker_at(address))

    return select


async def busiest_replica(hosted: HostedCluster) -> list[int]:
    """Select the router replica with the most running requests, waiting until one has any."""
    num_running: dict[int, int] = {}

    async def any_running() -> bool:
        statuses = await hosted.statuses(wanted=1)
        num_running.update({pid: int(status["stats"]["under_way"]) for pid, status in statuses.items()})
        return any(num_running.values())

    await until(any_running, "a replica to have a running request", hosted.log_tails)
    return [max(num_running, key=lambda pid: num_running[pid])]


def all_of(*services: str) -> SelectPids:
    """Select every process of these services. For the router, that is the process that hosts the replicas."""

    async def select(hosted: HostedCluster) -> list[int]:
        return _running_pids(hosted, *(name for name in hosted.cluster.processes if name.partition("-")[0] in services))

    return select


async def every_process(hosted: HostedCluster) -> list[int]:
    """Select the services and their descendants, such as Ray's daemons and the replicas, as systemd does."""
    pids = _running_pids(hosted, *hosted.cluster.processes)
    return [*(child.pid for pid in pids for child in psutil.Process(pid).children(recursive=True)), *pids]


async def state_server(hosted: HostedCluster) -> list[int]:
    """Select the Redis server of the routers' state."""
    await until(partial(_state_server_pid, hosted), "the state's Redis to respond", hosted.log_tails)
    return [await _state_server_pid(hosted)]


async def _state_server_pid(hosted: HostedCluster) -> int:
    """Return 0 while it does not respond."""
    with suppress(RedisError):
        async with Redis.from_url(hosted.cluster.state_redis_url, protocol=2) as client:
            return int((await client.info())["process_id"])
    return 0


def combined(*selectors: SelectPids) -> SelectPids:
    async def select(hosted: HostedCluster) -> list[int]:
        return [pid for selector in selectors for pid in await selector(hosted)]

    return select


def _running_pids(hosted: HostedCluster, *names: str) -> list[int]:
    return [info.pid for name, info in hosted.cluster.processes.items() if name in names and info.pid is not None]


# Actions --------------------------------------------------------------------------------------------------------------


async def kill(hosted: HostedCluster, pids: Sequence[int]) -> None:
    signal_all(pids, signal.SIGKILL)
    await _wait_until_replaced(hosted, pids)


async def terminate(hosted: HostedCluster, pids: Sequence[int]) -> None:
    """Send SIGTERM. Workers first hand their sessions over, if other workers have capacity."""
    signal_all(pids, signal.SIGTERM)
    await _wait_until_replaced(hosted, pids)


async def rolling_drain(hosted: HostedCluster, pids: Sequence[int]) -> None:
    """Run `paceline drain` on each worker in turn, then terminate it."""
    for pid in pids:
        await hosted.drain(next(name for name, info in hosted.cluster.processes.items() if info.pid == pid))
        await terminate(hosted, [pid])


async def pause(hosted: HostedCluster, pids: Sequence[int], *, duration_s: float) -> None:
    signal_all(pids, signal.SIGSTOP)
    try:
        await asyncio.sleep(duration_s)
    finally:
        signal_all(pids, signal.SIGCONT)
    await hosted.until_healthy()


def signal_all(pids: Collection[int], signum: signal.Signals) -> None:
    """Send a signal to each process, skipping those that have exited."""
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signum)


async def _wait_until_replaced(hosted: HostedCluster, pids: Collection[int]) -> None:
    def replaced() -> bool:
        # A killed process stays READY under its old pid until the supervisor notices its exit.
        infos = hosted.cluster.processes.values()
        all_ready = all(info.state is ChildState.READY and info.pid not in (None, *pids) for info in infos)
        return all_ready and not any(map(running, pids))

    await until(replaced, f"processes {pids} to be replaced", hosted.log_tails)
    await state_server(hosted)
    await hosted.until_healthy()


def all_faults(pause_s: float) -> list[Fault]:
    """Return every fault. ``pause_s`` is the time from SIGSTOP to SIGCONT."""
    sigstop = f"SIGSTOP {pause_s:g} s"
    actions: dict[str, Action] = {"kill -9": kill, sigstop: partial(pause, duration_s=pause_s), "SIGTERM": terminate}
    one_of_each = {
        "a draft worker": busiest_worker("draft"),
        "a verifier": busiest_worker("verifier"),
        "a router replica": busiest_replica,
    }
    # SIGTERM to the router drains all its replicas at once.
    selectors = {**one_of_each, "the router": all_of("router")}
    return [
        *(Fault(f"{how}: {whom}", selectors[whom], actions[how]) for how in actions for whom in selectors),
        Fault("kill -9: the state's Redis", state_server, kill),
        Fault(f"{sigstop}: the state's Redis", state_server, actions[sigstop]),
        Fault("kill -9: the state's Redis and a router replica", combined(state_server, busiest_replica), kill),
        Fault("kill -9: one of each", combined(*one_of_each.values()), kill),
        Fault("kill -9: all processes", all_of("draft", "verifier", "router"), kill),
        Fault(f"{sigstop}: all verifiers", all_of("verifier"), actions[sigstop]),
        Fault("SIGTERM: all verifiers and draft workers", all_of("draft", "verifier"), terminate),
        Fault("SIGTERM: all processes", every_process, terminate),
        Fault("rolling drain: draft workers", all_of("draft"), rolling_drain),
        Fault("rolling drain: verifiers", all_of("verifier"), rolling_drain),
    ]
