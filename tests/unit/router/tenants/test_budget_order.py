"""On a Redis Cluster, the end of a reservation never becomes visible before the charge that replaces it."""

import itertools

from paceline.router.tenants.budgets.redis_store import RedisCounters
from paceline.router.tenants.budgets.stores import Account
from redis.crc import key_slot

from bench.lib.redis_shards import NUM_SHARDS, initial_shard
from tests.support.redis_deployments import cluster, free_endpoints
from tests.support.redis_servers import redis_client

DAY, MONTH = "2026-12-26", "2026-12"
TOKENS = "tokens 0123456789ab"


def shard_of(tenant, period):
    return initial_shard(key_slot(f"paceline-budgets:budgets:{tenant}:{period}".encode()))


def tenant_on(day_shard, month_shard):
    names = map(str, itertools.count())
    return next(name for name in names if (shard_of(name, DAY), shard_of(name, MONTH)) == (day_shard, month_shard))


def usage(tenant, tokens):
    return {Account(tenant, DAY): {TOKENS: tokens}, Account(tenant, MONTH): {TOKENS: 100 + tokens}}


async def test_the_month_is_written_before_the_day_and_read_after_it():
    affected, other = tenant_on(day_shard=0, month_shard=1), tenant_on(day_shard=0, month_shard=2)
    async with (
        cluster(free_endpoints(NUM_SHARDS)) as shards,
        redis_client(f"redis://127.0.0.1:{shards[0].port}") as client,
    ):
        store = RedisCounters(client, "budgets")
        first = usage(affected, 1) | usage(other, 2)
        assert await store.exchange(first, 0) == first

        shards[1].send("ACL", "SETUSER", "default", "-zadd")
        assert await store.exchange(usage(affected, 7) | usage(other, 8), 0) is None
        nothing = {account: {} for account in first}
        assert await store.exchange(nothing, 0) == usage(affected, 1) | usage(other, 8)

        shards[0].send("ACL", "SETUSER", "default", "-zrange")
        shards[1].send("CONFIG", "RESETSTAT")
        assert await store.exchange(nothing, 0) is None
        assert "cmdstat_zrange" not in shards[1].send("INFO", "commandstats")
        assert "cmdstat_zrange" in shards[2].send("INFO", "commandstats")
