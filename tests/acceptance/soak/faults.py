"""The seeded schedule of faults, and their injection."""

import asyncio
import random
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from paceline.cli.operations.drain import drain, load_trust

from bench.lib.progress import log_elapsed
from tests.acceptance.chaos.faults import signal_all
from tests.acceptance.chaos.probes import DEADLINE_S
from tests.acceptance.soak.cluster import ROLES, Cluster, Member
from tests.support.redis_deployments import Fault as RedisFault
from tests.support.redis_deployments import Sentinels
from tests.support.waiting import running, until

KILL, PAUSE, DRAIN, UPGRADE = "kill -9", "pause", "drain", "upgrade"
REDIS = "Redis primary"
REDIS_FAULTS = (RedisFault.ABANDONED, RedisFault.KILLED, RedisFault.FROZEN)
PAUSES_S = (2.0, 7.0)  # on either side of the routers' heartbeat timeout
MIN_SESSIONS = 8  # on a victim; a lone session may end before the fault, or have had no round there
POLL_S = 0.1


@dataclass(slots=True)
class Fault:
    role: str
    action: str
    pause_s: float = 0.0
    hits_permanent: bool = False
    due: float = 0.0  # as a fraction of the run's responses
    # Set by the injection:
    victim: Member | None = None
    started_at: float = 0.0
    ended_at: float = 0.0

    @property
    def name(self) -> str:
        return f"{self.role}: {self.action}"


def plan_faults(seed: int, num_repeats: int) -> list[list[Fault]]:
    """Return the faults of the services and those of Redis. The two sequences run independently, so they can overlap.

    The upgrade follows the first sixth, so faults hit both versions.
    """
    rng = random.Random(f"faults {seed}")
    services: list[Fault] = []
    redis: list[Fault] = []
    for _ in range(num_repeats):
        batch = [Fault(role, action) for role in ROLES for action in (KILL, DRAIN)]
        batch += [Fault(role, PAUSE, rng.choice(PAUSES_S), hits_permanent=rng.random() < 0.5) for role in ROLES]
        services += rng.sample(batch, len(batch))
        redis += [Fault(REDIS, fault.value) for fault in rng.sample(REDIS_FAULTS, len(REDIS_FAULTS))]
    sixth = len(services) // 6
    services[sixth:sixth] = [Fault(role, UPGRADE) for role in ROLES]
    for sequence in (services, redis):
        for index, fault in enumerate(sequence):
            fault.due = (index + rng.uniform(0.1, 0.9)) / len(sequence)
    return [services, redis]


async def inject_when_due(cluster: Cluster, faults: Sequence[Fault], progress: Callable[[], float]) -> None:
    for fault in faults:
        while progress() < fault.due:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        await (_fail_over if fault.role == REDIS else _disturb)(cluster, fault)
        fault.ended_at = time.time()
        name = f"{fault.name} {fault.victim.host}" if fault.victim else fault.name
        log_elapsed(f"{progress():.0%}, {name}, from {fault.started_at:.3f} to {fault.ended_at:.3f}")


async def _fail_over(cluster: Cluster, fault: Fault) -> None:
    """Fail the cache's and the state's servers over at the same time."""
    both = cluster.redis, cluster.state
    await asyncio.gather(*(redis.until_settled() for redis in both))
    fault.started_at = time.time()
    await asyncio.gather(*(_replace_primary(redis, RedisFault(fault.action)) for redis in both))


async def _replace_primary(redis: Sentinels, kind: RedisFault) -> None:
    await redis.primary.fail(kind)
    await redis.promote(kind)
    await until(lambda: redis.replica.accepts("SET", "promoted", 1), "the replica to be promoted")
    await redis.heal()


async def _disturb(cluster: Cluster, fault: Fault) -> None:
    victim = fault.victim = (cluster.permanent if fault.hits_permanent else cluster.replaceable)[fault.role]
    if not running(victim.pid):
        raise RuntimeError(f"the {fault.role} at {victim.host} exited by itself")

    async def is_busy() -> bool:
        return await cluster.num_sessions(victim) >= MIN_SESSIONS

    await until(is_busy, f"the {fault.role} at {victim.host} to have sessions")
    fault.started_at = time.time()
    if fault.action == PAUSE:
        signal_all([victim.pid], signal.SIGSTOP)
        try:
            await asyncio.sleep(fault.pause_s)
        finally:
            signal_all([victim.pid], signal.SIGCONT)
    else:
        victim.ended_at, victim.killed = fault.started_at, fault.action == KILL
        child = cluster.children[victim.host]
        if victim.killed:
            signal_all([victim.pid], signal.SIGKILL)
            await child.kill(signal.SIGKILL)
        elif fault.action == DRAIN and fault.role != "router":  # otherwise SIGTERM starts the drain
            await drain(victim.ready.address, load_trust("", ""), DEADLINE_S)
        await child.stop(DEADLINE_S)
        await cluster.launch(fault.role, is_release=victim.is_release and fault.action != UPGRADE)
    await cluster.until_connected()
