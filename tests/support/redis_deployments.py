"""Replicated Redis deployments of real servers, and the ways in which their primary fails over."""

import shlex
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Any

import psutil
from paceline.common.redis_client.local_server import LocalRedisServer
from redis import Redis, RedisError
from redis.backoff import ConstantBackoff
from redis.crc import REDIS_CLUSTER_HASH_SLOTS
from redis.retry import Retry

from bench.lib.ports import free_endpoints
from bench.lib.redis_shards import NUM_SHARDS, cluster_options, initial_slots
from tests.support.redis_servers import MAX_BYTES, program, redis_server
from tests.support.waiting import PATIENCE_S, POLL_S, until

MASTER_NAME = "main"
SENTINEL_PASSWORD = "for/the#sentinels"
DOWN_AFTER_MS = 1000


class Fault(Enum):
    """What happens to the old primary."""

    DEMOTED = "is demoted"
    ABANDONED = "keeps accepting writes"
    KILLED = "is killed"
    FROZEN = "stops responding"


@dataclass(eq=False)
class Node:
    """A server that listens on TCP for its clients, and on a Unix socket for the test."""

    server: LocalRedisServer
    host: str
    port: int
    password: str | None = None
    frozen: psutil.Process | None = None
    killed: bool = False

    @property
    def path(self) -> str:
        return self.server.url.removeprefix("unix://")

    def send(self, *words: object) -> Any:
        retry = Retry(ConstantBackoff(POLL_S), 3)  # a Sentinel disconnects the clients of a server that it reconfigures
        options = {"password": self.password, "socket_timeout": PATIENCE_S, "retry": retry}
        with Redis.from_url(self.server.url, protocol=2, decode_responses=True, **options) as client:
            return client.execute_command(*words)

    def accepts(self, *words: object) -> bool:
        try:
            self.send(*words)
        except RedisError:
            return False
        return True

    async def fail(self, fault: Fault) -> None:
        process = psutil.Process(self.send("INFO")["process_id"])
        if fault is Fault.FROZEN:
            process.suspend()
            self.frozen = process
        elif fault is Fault.KILLED:
            process.kill()
            self.killed = True
            await self.server.ended()

    async def revive(self) -> None:
        if self.frozen:
            self.frozen.resume()
        if self.killed:
            await self.server.launch()
        self.frozen, self.killed = None, False

    async def follow(self, primary: Node) -> None:
        await until(lambda: self.accepts("REPLICAOF", primary.host, primary.port), "REPLICAOF")

    async def replicate(self, primary: Node) -> None:
        await self.follow(primary)
        await self.until_linked()

    def is_linked(self) -> bool:
        return self.send("INFO").get("master_link_status") == "up"

    async def until_linked(self) -> None:
        await until(self.is_linked, "a replica to connect")


@dataclass
class Deployment:
    """A primary and its replica. Subclasses promote the replica."""

    primary: Node
    replica: Node

    async def promote(self, fault: Fault) -> None:
        """Start the failover that follows ``primary.fail``."""
        raise NotImplementedError

    async def heal(self) -> None:
        """After a failover, bring the old primary back as the replica."""
        self.primary, self.replica = self.replica, self.primary
        await self.replica.revive()
        await self._rejoin()

    async def _rejoin(self) -> None:
        await self.replica.replicate(self.primary)


@dataclass
class OneName(Deployment):
    repoint: Callable[[Node], None]

    async def promote(self, fault: Fault) -> None:
        self.replica.send("REPLICAOF", "NO", "ONE")
        if fault is Fault.DEMOTED:
            self.primary.send("REPLICAOF", self.replica.host, self.replica.port)
        self.repoint(self.replica)


@dataclass
class Sentinels(Deployment):
    sentinels: list[Node]

    async def promote(self, fault: Fault) -> None:
        if fault is Fault.ABANDONED:
            await until(lambda: self.sentinels[0].accepts("SENTINEL", "FAILOVER", MASTER_NAME), "a usable replica")

    async def heal(self) -> None:
        def switched(sentinel: Node) -> bool:
            return sentinel.send("SENTINEL MASTER", MASTER_NAME)["port"] == self.replica.port

        # A Sentinel that still takes the old primary for the current one would fail over again once that is a replica.
        await until(lambda: all(map(switched, self.sentinels)), "every Sentinel to name the new primary")
        await super().heal()

    async def _rejoin(self) -> None:
        await self.replica.follow(self.primary)
        await self.until_settled()  # waiting for its link would hang if the Sentinels promoted it again

    async def until_settled(self) -> None:
        """Wait until the Sentinels agree, and adopt their choice: on a busy machine, they may fail over unasked."""

        def settled(sentinel: Node) -> bool:
            master = sentinel.send("SENTINEL MASTER", MASTER_NAME)
            if master["port"] == self.replica.port:
                self.primary, self.replica = self.replica, self.primary
                return False
            replicas = [(item["port"], item["flags"]) for item in sentinel.send("SENTINEL SLAVES", MASTER_NAME)]
            seen = (master["port"], master["flags"], master["num-other-sentinels"], replicas)
            return seen == (self.primary.port, "master", len(self.sentinels) - 1, [(self.replica.port, "slave")])

        await until(lambda: all(map(settled, self.sentinels)) and self.replica.is_linked(), "the Sentinels to agree")


@dataclass
class ClusterShard(Deployment):
    nodes: list[Node]

    async def promote(self, fault: Fault) -> None:
        if fault is Fault.DEMOTED:
            self.replica.send("CLUSTER", "FAILOVER")

    async def _rejoin(self) -> None:
        await self.replica.until_linked()
        await until_cluster_agrees(self.nodes)


@asynccontextmanager
async def nodes_at(endpoints: Sequence[tuple[str, int]], *options: str) -> AsyncIterator[list[Node]]:
    async with AsyncExitStack() as stack:
        nodes = []
        for host, port in endpoints:
            own = ("--bind", host, "--port", str(port), "--cluster-announce-ip", host)
            server = await stack.enter_async_context(redis_server(*own, "--repl-diskless-sync-delay", "0", *options))
            nodes.append(Node(server, host, port))
        yield nodes


@asynccontextmanager
async def one_name(
    endpoints: Sequence[tuple[str, int]], repoint: Callable[[Node], None], *options: str
) -> AsyncIterator[OneName]:
    """Two servers. ``repoint`` makes the name that clients use lead to one of them."""
    async with nodes_at(endpoints, *options) as (primary, replica):
        await replica.replicate(primary)
        repoint(primary)
        yield OneName(primary, replica, repoint)


@asynccontextmanager
async def sentinels(folder: Path, count: int, *options: str) -> AsyncIterator[Sentinels]:
    """Two servers, and ``count`` Sentinels that require SENTINEL_PASSWORD."""
    async with nodes_at(free_endpoints(2), *options) as (primary, replica), AsyncExitStack() as stack:
        await replica.replicate(primary)
        deployment = Sentinels(primary, replica, [])
        for host, port in free_endpoints(count):
            config, script = folder / f"{port}.conf", folder / f"{port}.sh"
            config.write_text(
                f'requirepass "{SENTINEL_PASSWORD}"\n'
                f"sentinel monitor {MASTER_NAME} {primary.host} {primary.port} {count // 2 + 1}\n"
                f"sentinel down-after-milliseconds {MASTER_NAME} {DOWN_AFTER_MS}\n"
                f"sentinel failover-timeout {MASTER_NAME} {4 * DOWN_AFTER_MS}\n"
            )
            # The configuration file must be the first argument.
            script.write_text(f'#!/bin/sh\nexec {shlex.join([program(), str(config)])} --sentinel "$@"\n')
            script.chmod(0o700)
            server = LocalRedisServer(str(script), max_bytes=MAX_BYTES, options=("--bind", host, "--port", str(port)))
            await (await stack.enter_async_context(server)).launch()
            deployment.sentinels.append(Node(server, host, port, SENTINEL_PASSWORD))
        await deployment.until_settled()
        yield deployment


@asynccontextmanager
async def cluster(endpoints: Sequence[tuple[str, int]], *options: str) -> AsyncIterator[list[Node]]:
    """Yield a Cluster of six nodes: the masters, then their replicas in the same order."""
    async with nodes_at(endpoints, *cluster_options(DOWN_AFTER_MS), *options) as nodes:
        for number, node in enumerate(nodes[:NUM_SHARDS]):
            node.send("CLUSTER", "ADDSLOTS", *initial_slots(number))
            node.send("CLUSTER", "SET-CONFIG-EPOCH", number + 1)
        for node in nodes[1:]:
            nodes[0].send("CLUSTER", "MEET", node.host, node.port)
        await until_cluster_agrees(nodes)
        for master, replica in zip(nodes, nodes[NUM_SHARDS:], strict=False):
            replica.send("CLUSTER", "REPLICATE", master.send("CLUSTER MYID"))
        for replica in nodes[NUM_SHARDS:]:
            await replica.until_linked()
        yield nodes


async def until_cluster_agrees(nodes: Sequence[Node]) -> None:
    def agrees(node: Node) -> bool:
        info = node.send("CLUSTER INFO")
        return (info["cluster_state"], int(info["cluster_slots_ok"])) == ("ok", REDIS_CLUSTER_HASH_SLOTS)

    await until(lambda: all(map(agrees, nodes)), "a Cluster", lambda: str(nodes[0].send("CLUSTER INFO")))
