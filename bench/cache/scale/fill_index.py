"""Fills a Cluster with index entries as raw commands. A test compares them with those of ``RedisIndex``."""

import socket
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from paceline.cache.prefixes.store import RecordLocation
from paceline.common.redis_client.keyspace import KEY_DIGEST_BYTES, LOCATION_PREFIX
from redis.crc import REDIS_CLUSTER_HASH_SLOTS, key_slot

from bench.cache.scale.keys import key_rows, make_keys
from bench.cache.scale.redis_cluster import LocalRedisCluster
from bench.lib.polling import TIMEOUT_S
from bench.lib.progress import track
from bench.lib.redis_shards import NUM_SHARDS

FIRST_NUMBER = 1 << 40  # keeps these keys apart from a folder's
_BATCH = 20_000
_NAME_BYTES = len(LOCATION_PREFIX) + KEY_DIGEST_BYTES
_FOLDER_ID_BYTES = 8


@dataclass(frozen=True, slots=True)
class FullIndex:
    """A Cluster that was filled with the keys numbered from FIRST_NUMBER."""

    cluster: LocalRedisCluster
    num_entries: int

    def random_keys(self, rng: np.random.Generator, count: int) -> list[bytes]:
        return make_keys(FIRST_NUMBER + rng.integers(self.num_entries, size=count))


def location_of(key: bytes) -> RecordLocation:
    """Every key has its own value, so that a reply to another command is noticed."""
    return RecordLocation(int.from_bytes(key[-_FOLDER_ID_BYTES:], "little"), 1, 64, 1 << 20)


def set_commands(keys: NDArray[np.uint8]) -> tuple[NDArray[np.uint8], NDArray[np.int64]]:
    """Return each key's encoded SET command and its slot."""
    value = location_of(b"").pack()
    before_key = b"*3\r\n$3\r\nSET\r\n$%d\r\n%b" % (_NAME_BYTES, LOCATION_PREFIX)
    before_value = before_key + bytes(KEY_DIGEST_BYTES) + b"\r\n$%d\r\n" % len(value)
    commands = np.tile(np.frombuffer(before_value + value + b"\r\n", np.uint8), (len(keys), 1))
    name_end = len(before_key) + KEY_DIGEST_BYTES
    commands[:, len(before_key) : name_end] = keys[:, :KEY_DIGEST_BYTES]
    commands[:, len(before_value) : len(before_value) + _FOLDER_ID_BYTES] = keys[:, -_FOLDER_ID_BYTES:]
    names = commands[:, name_end - _NAME_BYTES : name_end].view(f"V{_NAME_BYTES}").ravel().tolist()
    return commands, np.fromiter(map(key_slot, names), np.int64)


async def fill_index(stack: AsyncExitStack, num_entries: int) -> FullIndex:
    """Start a Cluster, which runs until ``stack`` closes, and fill it."""
    cluster = LocalRedisCluster(stack)
    await cluster.start()
    _send_entries(cluster, num_entries)
    if (num_stored := await cluster.num_keys()) != num_entries:
        raise RuntimeError(f"expected {num_entries} entries in the Cluster, got {num_stored}")
    return FullIndex(cluster, num_entries)


def _send_entries(cluster: LocalRedisCluster, num_entries: int) -> None:
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_connection((n.host, n.port), TIMEOUT_S)) for n in cluster.nodes]
        for connection in sockets:
            connection.sendall(b"CLIENT REPLY OFF\r\n")
        for start in track(range(0, num_entries, _BATCH), "batches of entries loaded"):
            commands, slots = set_commands(key_rows(FIRST_NUMBER + np.arange(start, min(start + _BATCH, num_entries))))
            for shard, connection in enumerate(sockets):
                connection.sendall(commands[slots * NUM_SHARDS // REDIS_CLUSTER_HASH_SLOTS == shard].tobytes())
        for connection in sockets:
            connection.sendall(b"CLIENT REPLY ON\r\n")
            connection.recv(len(b"+OK\r\n"))  # follows all earlier commands
