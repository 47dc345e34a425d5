"""What is done to a running cluster: parts of it are killed, stopped for a while, or told to leave."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass

from paceline.local.child import ChildState

from tests.e2e.hosting import Hosted
from tests.waiting import running, until

STOPPED_S = 10.0


# Whom -----------------------------------------------------------------------------------------------------------------


Victims = Callable[[Hosted], Awaitable[list[int]]]
"""Process ids, as they are when it is asked."""


def busiest(side: str) -> Victims:
    """The worker of a kind that has most sessions."""

    async def victims(hosted: Hosted) -> list[int]:
        sessions: dict[str, int] = {}
        for status in (await hosted.statuses(wanted=1)).values():
            for worker in status["stats"]["workers"]:
                if worker["side"] == side:
                    sessions[worker["address"]] = sessions.get(worker["address"], 0) + worker["sessions"]
        return pids(hosted, hosted.worker_at(max(sessions, key=lambda address: sessions[address])))

    return victims


async def replica(hosted: Hosted) -> list[int]:
    """A replica of the router that serves somebody; waits for one."""
    serving: dict[int, int] = {}

    async def found() -> bool:
        told = await hosted.statuses(wanted=1)
        serving.update({pid: int(status["stats"]["under_way"]) for pid, status in told.items()})
        return any(serving.values())

    await until(found, "a replica to serve", hosted.tails)
    return [max(serving, key=lambda pid: serving[pid])]


def every(*kinds: str) -> Victims:
    """All workers of some kinds; the router's is its host."""

    async def victims(hosted: Hosted) -> list[int]:
        return pids(hosted, *(name for name in hosted.cluster.processes if name.partition("-")[0] in kinds))

    return victims


def together(*parts: Victims) -> Victims:
    """Several at once."""

    async def victims(hosted: Hosted) -> list[int]:
        return [pid for part in parts for pid in await part(hosted)]

    return victims


def pids(hosted: Hosted, *names: str) -> list[int]:
    """Of the processes with these names that run."""
    return [info.pid for name, info in hosted.cluster.processes.items() if name in names and info.pid is not None]


# What -----------------------------------------------------------------------------------------------------------------
# Each returns once the cluster is whole again.


async def kill(hosted: Hosted, victims: Sequence[int]) -> None:
    """kill -9."""
    signal_all(victims, signal.SIGKILL)
    await replaced(hosted, victims)


async def leave(hosted: Hosted, victims: Sequence[int]) -> None:
    """SIGTERM. Workers hand their sessions over first, if others have room."""
    signal_all(victims, signal.SIGTERM)
    await replaced(hosted, victims)


async def drain_in_turn(hosted: Hosted, victims: Sequence[int]) -> None:
    """`paceline drain` workers before they are stopped, one after the other."""
    for victim in victims:
        await hosted.drain(next(name for name, info in hosted.cluster.processes.items() if info.pid == victim))
        await leave(hosted, [victim])


async def stop(hosted: Hosted, victims: Sequence[int]) -> None:
    """SIGSTOP, and SIGCONT some time later."""
    signal_all(victims, signal.SIGSTOP)
    try:
        await asyncio.sleep(STOPPED_S)
    finally:
        signal_all(victims, signal.SIGCONT)
    await hosted.until_whole()


def signal_all(victims: Collection[int], number: signal.Signals) -> None:
    """Those that have ended are passed over."""
    for victim in victims:
        try:
            os.kill(victim, number)
        except ProcessLookupError:
            continue


async def replaced(hosted: Hosted, victims: Collection[int]) -> None:
    """Wait until others serve in the place of processes that end."""

    def others() -> bool:
        infos = hosted.cluster.processes.values()
        serve = all(info.state is ChildState.READY and info.pid is not None for info in infos)
        return serve and not any(map(running, victims))

    await until(others, f"others in the place of {victims}", hosted.tails)
    await hosted.until_whole()


# Faults ---------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Fault:
    """Something that is done to a cluster."""

    name: str
    victims: Victims
    act: Callable[[Hosted, Sequence[int]], Awaitable[None]]

    async def strike(self, hosted: Hosted) -> None:
        """Do it; returns once the cluster is whole again."""
        await self.act(hosted, await self.victims(hosted))


ONE = {
    "a draft worker": busiest("draft"),
    "a verifier": busiest("verifier"),
    "a router replica": replica,
    "the router": every("router"),
}
ACTS = {"kill -9": kill, f"SIGSTOP {STOPPED_S:g} s": stop, "SIGTERM": leave}
FAULTS = (
    *(Fault(f"{act}: {whom}", victims, ACTS[act]) for act in ACTS for whom, victims in ONE.items()),
    Fault("kill -9: one of each", together(*list(ONE.values())[:3]), kill),
    Fault("kill -9: all processes", every("draft", "verifier", "router"), kill),
    Fault(f"SIGSTOP {STOPPED_S:g} s: all verifiers", every("verifier"), stop),
    Fault("SIGTERM: all verifiers and draft workers", every("draft", "verifier"), leave),
    Fault("rolling drain: draft workers", every("draft"), drain_in_turn),
    Fault("rolling drain: verifiers", every("verifier"), drain_in_turn),
)
"""A router has its replicas leave together, so that its SIGTERM drains all of them."""
