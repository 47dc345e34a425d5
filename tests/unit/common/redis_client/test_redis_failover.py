"""Every user of Redis follows a failover of real servers. ``python -m bench redis_failover`` measures how soon."""

import asyncio
import os
from array import array
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from urllib.parse import quote

import pytest
from paceline.cache.prefixes.continuations import Continuation, ContinuationScope, make_context_digests
from paceline.cache.prefixes.redis_store import RedisBlockStore
from paceline.common.config.common import RedisRegistry
from paceline.common.redis_client.address import Address
from paceline.common.redis_client.locator import Location
from paceline.common.redis_client.shared_hash import RedisHash
from paceline.common.runtime.rpc.trust import OPEN
from paceline.common.types.workers import Member, Side
from paceline.discovery.heartbeats import members, open_registry
from paceline.router.affinity_index import AffinityIndex
from redis.crc import REDIS_CLUSTER_HASH_SLOTS

from tests.support.redis_deployments import (
    MASTER_NAME,
    SENTINEL_PASSWORD,
    Fault,
    Node,
    free_endpoints,
    nodes_at,
    one_name,
    sentinels,
)
from tests.support.redis_servers import redis_client
from tests.support.waiting import FOREVER_S, bounded, until
from tests.unit.cache.prefixes.store_kit import put
from tests.unit.draft.test_draft_sharing import sharing

pytestmark = pytest.mark.e2e

WORKER = Member(Side.DRAFT, "pod:7")
PROMPT = range(1, 601)
COMPLETION = Continuation(make_context_digests(PROMPT), array("I", range(598, 660)), 3)
KEY_PATTERNS = {"registry": "paceline:*:pod:7", "cache": "plr:*", "affinity": "plv:*", "continuations": "pla:*"}
BUDGET_S = 0.5


@asynccontextmanager
async def all_users(url: str) -> AsyncIterator[None]:
    """Keep writing as the registry, the cache, the affinity index and the continuation store."""
    async with (
        open_registry(RedisRegistry(redis=url), OPEN) as registry,
        redis_client(url, budget_s=BUDGET_S) as client,
        aclosing(AffinityIndex(url, budget_s=BUDGET_S)) as index,
        sharing(url, budget_s=BUDGET_S) as history,
    ):

        async def write() -> None:
            while True:
                index.record("ann", PROMPT, "pod:7")
                history.publish(ContinuationScope("ann", "tokenizer"), COMPLETION)
                await asyncio.gather(registry.put(WORKER, {}, FOREVER_S), put(RedisBlockStore(client), b"k" * 32))
                await asyncio.sleep(0.02)

        writing = asyncio.create_task(write())
        try:
            yield
        finally:
            writing.cancel()
            await asyncio.wait([writing])


async def until_all_write_to(primary: Node) -> None:
    def missing() -> list[str]:
        return [user for user, pattern in KEY_PATTERNS.items() if not primary.send("EVAL", count_keys, 0, pattern)]

    count_keys = "return #redis.call('KEYS', ARGV[1])"
    await until(lambda: primary.accepts("FLUSHALL"), "a promotion")
    await until(lambda: not missing(), "writes", lambda: str(missing()))


def symlink(name: Path) -> Callable[[Node], None]:
    """Like a Kubernetes Service, a repointed symbolic link affects only new connections."""

    def repoint(node: Node) -> None:
        name.with_suffix(".new").symlink_to(node.path)
        name.with_suffix(".new").replace(name)

    return repoint


@pytest.mark.parametrize("fault", [Fault.DEMOTED, Fault.KILLED, Fault.FROZEN])
async def test_writes_follow_a_repointed_name(fault: Fault, socket_path: Path) -> None:
    url = f"unix://{socket_path}"
    async with one_name(free_endpoints(2), symlink(socket_path)) as redis, all_users(url):
        await until_all_write_to(redis.primary)
        await redis.primary.fail(fault)
        await redis.promote(fault)
        await until_all_write_to(redis.replica)
        async with aclosing(members(RedisRegistry(redis=url), OPEN)) as restarted_router:
            assert await bounded(anext(restarted_router)) == {WORKER}


@pytest.fixture
def socket_path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("r") / "s"  # tmp_path can be too long for a socket


@pytest.mark.parametrize("fault", [Fault.DEMOTED, Fault.KILLED])
async def test_an_outage_is_logged_once_and_shown_until_it_ends(
    fault: Fault, socket_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with (
        one_name(free_endpoints(2), symlink(socket_path)) as redis,
        redis_client(f"unix://{socket_path}", max_pause_s=0.01) as client,
    ):
        caplog.clear()
        await redis.primary.fail(fault)
        if fault is Fault.DEMOTED:
            redis.replica.send("REPLICAOF", "NO", "ONE")
            await redis.primary.replicate(redis.replica)
        for _ in range(10):
            assert not await put(RedisBlockStore(client), os.urandom(32))
            assert ("read" if fault is Fault.DEMOTED else "no response") in client.state().trouble
            await asyncio.sleep(0.01)
        await redis.promote(fault)
        await until(lambda: "available again" in caplog.text, "recovery without traffic")
        assert not client.state().trouble
        assert await put(RedisBlockStore(client), os.urandom(32))
        began, _ = caplog.messages
        assert "continuing without Redis" in began


def test_a_name_has_moved_only_if_none_of_its_addresses_remains() -> None:
    def at(*ips: str) -> Location:
        return Location(Address.parse("redis://primary"), frozenset(ips))

    assert at("10.0.0.2").differs_from(at("10.0.0.1"))
    assert not at("10.0.0.1", "10.0.0.2").differs_from(at("10.0.0.1"))
    assert not at().differs_from(at("10.0.0.1"))  # DNS is down


async def test_writes_follow_sentinel_although_the_old_primary_accepts_them(tmp_path: Path) -> None:
    async with sentinels(tmp_path, 1, "--user", "app", "on", ">data", "~*", "+@all") as redis:
        (sentinel,) = redis.sentinels
        [(_, unused_port)] = free_endpoints(1)
        base = f"redis+sentinel://app:data@{sentinel.host}:{unused_port},{sentinel.host}:{sentinel.port}"
        password = f"sentinel_password={quote(SENTINEL_PASSWORD)}"
        url = f"{base}/{MASTER_NAME}?{password}"
        for wrong, reason in {
            f"{base}/{MASTER_NAME}": "expected sentinel_username and sentinel_password",
            f"{base}/other?{password}": "unknown master name",
            f"redis://:{quote(SENTINEL_PASSWORD, safe='')}@{sentinel.host}:{sentinel.port}": "got a Sentinel",
        }.items():
            async with redis_client(wrong) as client:
                await until(lambda: reason in client.state().trouble, reason, lambda: client.state().trouble)  # noqa: B023

        async with all_users(url), redis_client(url) as client:
            await until_all_write_to(redis.primary)
            # Sentinel must not demote it, or READONLY would reveal the failover.
            redis.primary.send("ACL", "SETUSER", "default", "-slaveof", "-replicaof")
            await redis.promote(Fault.ABANDONED)
            await until_all_write_to(redis.replica)
            await until(lambda: client.state().place == f"{redis.replica.host}:{redis.replica.port}")
            RedisHash(url, b"table").put(b"field", b"value")
            assert redis.replica.send("HGET", "table", "field") == "value"

            await sentinel.server.stop()
            redis.replica.send("CLIENT", "KILL", "USER", "app")
            await until_all_write_to(redis.replica)


async def test_a_cluster_is_recognised_without_info() -> None:
    users = ("--user", "app", "on", ">data", "~*", "+@all", "-info")
    async with nodes_at(free_endpoints(1), "--cluster-enabled", "yes", *users) as (node,):
        node.send("CLUSTER", "ADDSLOTS", *range(REDIS_CLUSTER_HASH_SLOTS))
        for url in (f"redis://app:data@{node.host}:{node.port}", f"unix://app:data@{node.path}"):
            async with redis_client(url) as client:
                await until(lambda: client.is_cluster)
