"""The layout and server options of a new local Redis Cluster."""

from redis.crc import REDIS_CLUSTER_HASH_SLOTS

NUM_SHARDS = 3


def initial_shard(slot: int) -> int:
    return slot * NUM_SHARDS // REDIS_CLUSTER_HASH_SLOTS


def initial_slots(shard: int) -> list[int]:
    return [slot for slot in range(REDIS_CLUSTER_HASH_SLOTS) if initial_shard(slot) == shard]


def cluster_options(node_timeout_ms: int) -> tuple[str, ...]:
    """With these options, the other shards keep serving while one is down."""
    return (
        "--cluster-enabled", "yes",
        "--cluster-require-full-coverage", "no",
        "--cluster-node-timeout", str(node_timeout_ms),
    )  # fmt: skip
