"""A Redis Cluster of local servers without replicas, which can gain and lose shards."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any

import psutil
from paceline.common.redis_client.local_server import LocalRedisServer
from redis.asyncio import Redis
from redis.crc import REDIS_CLUSTER_HASH_SLOTS

from bench.lib.polling import TIMEOUT_S, wait_until
from bench.lib.ports import free_endpoints
from bench.lib.progress import track
from bench.lib.redis_shards import NUM_SHARDS, cluster_options, initial_slots

MIGRATING_SLOTS = 32  # at a time, because servers sync their configuration after each change
MIGRATION_BATCH = 2000
NODE_TIMEOUT_MS = 5000
MAX_BYTES = 1 << 40  # never reached


@dataclass(frozen=True, slots=True)
class ClusterNode:
    server: LocalRedisServer
    host: str
    port: int
    admin: Redis

    async def send(self, *words: object) -> Any:
        return await self.admin.execute_command(*words)

    async def send_for_slots(self, subcommand: str, slots: list[int], *words: object) -> list[Any]:
        pipeline = self.admin.pipeline(transaction=False)
        for slot in slots:
            pipeline.execute_command("CLUSTER", subcommand, slot, *words)
        return list(await pipeline.execute())

    async def kill(self) -> None:
        psutil.Process((await self.send("INFO"))["process_id"]).kill()
        await self.server.ended()
        await self.admin.connection_pool.disconnect()


class LocalRedisCluster:
    """The servers run until ``stack`` closes."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self._stack = stack
        self.nodes: list[ClusterNode] = []

    @property
    def url(self) -> str:
        return f"redis://{self.nodes[0].host}:{self.nodes[0].port}"

    async def start(self) -> None:
        for number in range(NUM_SHARDS):
            await self._add_node(initial_slots(number))
        await self.wait_until_agreed()

    async def num_keys(self) -> int:
        return sum([await node.send("DBSIZE") for node in self.nodes])

    async def total(self, info_field: str) -> int:
        return sum([(await node.send("INFO"))[info_field] for node in self.nodes])

    async def add_shard(self) -> None:
        """Add a fourth server, and move a quarter of each shard's slots to it with their keys."""
        target = await self._add_node([])
        await self.wait_until_agreed()
        for shard, source in enumerate(self.nodes[:NUM_SHARDS]):
            slots = initial_slots(shard)
            slots = slots[: len(slots) // len(self.nodes)]
            for start in track(range(0, len(slots), MIGRATING_SLOTS), f"groups of slots moved from shard {shard}"):
                await _move_slots(slots[start : start + MIGRATING_SLOTS], source, target)

    async def wait_until_agreed(self) -> None:
        async def agrees(node: ClusterNode) -> bool:
            info = await node.send("CLUSTER INFO")
            peers = (await node.send("CLUSTER NODES")).values()
            num_masters = sum("master" in peer["flags"] for peer in peers)
            seen = (info["cluster_state"], int(info["cluster_slots_ok"]), num_masters)
            return seen == ("ok", REDIS_CLUSTER_HASH_SLOTS, len(self.nodes))

        async def all_agree() -> bool:
            return all(await asyncio.gather(*map(agrees, self.nodes)))

        await wait_until(all_agree, "the Cluster's nodes to agree")

    async def _add_node(self, slots: list[int]) -> ClusterNode:
        [(host, port)] = free_endpoints(1)
        options = ("--bind", host, "--port", str(port), "--cluster-announce-ip", host)
        server = await self._stack.enter_async_context(
            await LocalRedisServer.start(max_bytes=MAX_BYTES, options=(*options, *cluster_options(NODE_TIMEOUT_MS)))
        )
        admin = await self._stack.enter_async_context(Redis.from_url(server.url, protocol=2, socket_timeout=TIMEOUT_S))
        node = ClusterNode(server, host, port, admin)
        await node.send("CLUSTER", "SET-CONFIG-EPOCH", len(self.nodes) + 1)
        if slots:
            await node.send("CLUSTER", "ADDSLOTS", *slots)
        for other in self.nodes:
            await node.send("CLUSTER", "MEET", other.host, other.port)
        self.nodes.append(node)
        return node


async def _move_slots(slots: list[int], source: ClusterNode, target: ClusterNode) -> None:
    target_id = await target.send("CLUSTER", "MYID")
    await target.send_for_slots("SETSLOT", slots, "IMPORTING", await source.send("CLUSTER", "MYID"))
    await source.send_for_slots("SETSLOT", slots, "MIGRATING", target_id)
    while any(batches := await source.send_for_slots("GETKEYSINSLOT", slots, MIGRATION_BATCH)):
        for keys in filter(None, batches):
            await source.send("MIGRATE", target.host, target.port, "", 0, round(1e3 * TIMEOUT_S), "KEYS", *keys)
    for node in (target, source):
        await node.send_for_slots("SETSLOT", slots, "NODE", target_id)
