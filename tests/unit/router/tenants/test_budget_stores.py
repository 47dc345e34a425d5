"""Budget usage survives new tokens, lost data and corrupt files, in a real Redis and real files."""

import asyncio
import socket
import sqlite3
from contextlib import AsyncExitStack, closing
from pathlib import Path

import pytest
from paceline.cli.operations.status import route_and_budget_lines
from paceline.common.config.router import RouterConfig
from paceline.common.runtime.machine.mounts import MOUNT_TABLE
from paceline.common.types.errors import Unavailable
from paceline.common.types.requests import Budget, Quota
from paceline.router.tenants.auth import OPEN, Caller, Keys
from paceline.router.tenants.budgets.file_store import MERGE_INTERVAL_S, SqliteCounters
from paceline.router.tenants.budgets.ledger import BudgetLedger
from paceline.router.tenants.storage import TenantStorage

from tests.support.redis_servers import redis_client, run_command, state_server
from tests.support.waiting import PATIENCE_S, until
from tests.unit.router.routes.kit import complete, router, verifiers

BUDGET = Budget("tokens", "month", 100)
KEYS = Keys({"digest": Caller("acme", quota=Quota(budgets=(BUDGET,)))})
EMPTY_DIR = "/var/lib/kubelet/pods/0a1b/volumes/kubernetes.io~empty-dir/tmp"


@pytest.fixture
async def pod(tmp_path):
    """Open a router's storage, with the state folder of the given name."""
    async with AsyncExitStack() as stack:

        def open_storage(name, url="", *, keys=KEYS, mounts=MOUNT_TABLE, **settings):
            settings |= {"state_redis": url, "budget_state_folder": str(tmp_path / name)}
            storage = TenantStorage(RouterConfig(budget_timeout_s=PATIENCE_S, **settings), keys, mounts)
            stack.push_async_callback(storage.close)
            return storage

        yield open_storage


async def spend(ledger, tokens=0, tenant="acme"):
    """Return the tenant's usage afterwards."""
    if tokens:
        ledger.charge(tenant, tokens=tokens, responses=1)
    assert not await ledger.sync(tenant)
    return BUDGET.limit - ledger.remaining(tenant, BUDGET)


def status(source):
    return "\n".join(route_and_budget_lines({"stats": source.stats()}))


def mount_table(folder, file_system, root="/"):
    """Write a table in which the subfolder `a volume` is a mount point."""
    volume = f"2 1 8:1 {root} {folder.resolve()}/a\\040volume rw shared:1 - {file_system} source rw"
    (folder / "mountinfo").write_text(f"1 0 0:9 / / ro - overlay overlay rw\n{volume}\n")
    return folder / "mountinfo"


async def test_usage_outlives_the_token_and_named_clusters_stay_apart(pod, monkeypatch):
    clusters = [({}, 10), ({}, 20), ({"budget_namespace": "b"}, 10), ({"registry": {"name": "c"}}, 10), ({}, 30)]
    async with state_server() as redis:
        for number, (settings, used) in enumerate(clusters):
            monkeypatch.setenv("PACELINE_CLUSTER_TOKEN", str(number) * 16)
            assert await spend(pod(str(number), redis.url, **settings).ledger, 10) == used
        monkeypatch.setenv("PACELINE_CLUSTER_TOKEN", "x" * 16)
        monkeypatch.setenv("PACELINE_BUDGET_NAMESPACE", "b")
        assert await spend(pod("last", redis.url).ledger) == 10


async def test_a_router_restores_the_lost_usage_of_a_tenant_that_it_never_served(pod):
    async with state_server() as redis, redis_client(redis.url) as client:
        await spend(pod("old", redis.url).ledger, 10)
        await (idle := pod("idle", redis.url)).start()
        await until(lambda: idle.ledger.remaining("acme", BUDGET) == 90)
        await run_command(client, "FLUSHALL", "SYNC")
        await idle.close()
        assert await spend(pod("new", redis.url).ledger) == 10


async def test_a_router_that_has_never_read_a_tenants_usage_grants_no_new_budget(pod):
    async with state_server() as redis:
        await spend((running := pod("running", redis.url)).ledger, 10)
        await redis.stop()
        await running.ledger.check("acme", [BUDGET])
        with pytest.raises(Unavailable, match="cannot be checked"):
            await pod("new", redis.url).ledger.check("acme", [BUDGET])


async def test_foreign_members_in_redis_do_not_make_it_unavailable(pod):
    async with state_server() as redis, redis_client(redis.url) as client:
        await spend(pod("old", redis.url).ledger, 10)
        members = (
            "inf",
            f"tokens {'a' * 12}",
            "-inf",
            f"tokens {'b' * 12}",
            "2.5",
            f"tokens {'c' * 12}",
            "7",
            "tokens",
        )
        for key in await run_command(client, "KEYS", "*"):
            assert await run_command(client, "ZADD", key, *members) == 4
        assert await spend(pod("new", redis.url).ledger, 1) == 11


def change(path, statement):
    with closing(sqlite3.connect(path)) as database, database:
        database.execute(statement)


DAMAGE = {
    "text": lambda path: path.write_text("not a database " * 999),
    "pages": lambda path: path.write_bytes(path.read_bytes()[:4096] + b"\xff" * 8192),
    "truncated": lambda path: path.write_bytes(path.read_bytes()[:4096]),
    "values": lambda path: change(path, "UPDATE counters SET value = 'many'"),
    "schema": lambda path: change(path, "ALTER TABLE counters RENAME value TO other"),
    "no log": lambda path: Path(f"{path}-wal").unlink(),
    "emptied": lambda path: path.write_bytes(b""),
}


@pytest.mark.parametrize("damage", DAMAGE)
async def test_running_routers_set_a_corrupt_file_aside_once_and_lose_nothing(pod, tmp_path, damage):
    ledgers = [pod("").ledger for _ in range(3)]
    for ledger in ledgers:
        await spend(ledger, 10)
    (path,) = tmp_path.glob("*.sqlite")
    change(path, "PRAGMA wal_checkpoint(TRUNCATE)")
    DAMAGE[damage](path)
    inode = path.stat().st_ino
    await asyncio.gather(*(spend(ledger, 1) for ledger in ledgers))
    assert await spend((new := pod("")).ledger) == 33
    (kept,) = tmp_path.glob("*.corrupt-*.sqlite")
    assert kept.stat().st_ino == inode
    assert str(kept) in status(new)


async def test_a_starting_router_recovers_the_readable_part_of_a_corrupt_file(pod, tmp_path):
    await spend((old := pod("")).ledger, 10)
    await old.close()
    (path,) = tmp_path.glob("*.sqlite")
    path.write_bytes(damaged := path.read_bytes()[:8192])  # without its index
    assert await spend(pod("").ledger, 1) == 11
    assert [kept.read_bytes() for kept in tmp_path.glob("*.corrupt-*.sqlite")] == [damaged]


@pytest.mark.parametrize(
    ("file_system", "host"), [("nfs4", f".{socket.gethostname()}"), ("ext4", "")], ids=["nfs", "disk"]
)
async def test_a_file_on_a_network_belongs_to_one_host(pod, tmp_path, file_system, host):
    await spend(pod("a volume/budgets", mounts=mount_table(tmp_path, file_system)).ledger, 1)
    assert [path.name for path in tmp_path.rglob("*.sqlite")] == [f"budgets-v1{host}.sqlite"]


async def test_hosts_follow_each_others_files_and_that_of_an_older_router(tmp_path):
    now = 0.0
    ledgers = [BudgetLedger([SqliteCounters(tmp_path, PATIENCE_S, host)], lambda: now) for host in ("", "a", "b")]
    assert [await spend(ledger, 10) for ledger in ledgers] == [10, 20, 30]
    await spend(ledgers[0], 5)
    now += MERGE_INTERVAL_S
    assert [await spend(ledger) for ledger in ledgers] == [35] * 3
    for ledger in ledgers:
        await ledger.close()


@pytest.mark.parametrize(
    ("file_system", "root", "url", "keys", "place"),
    [
        ("ext4", EMPTY_DIR, "", KEYS, "in an emptyDir"),
        ("overlay", "/", "unix:///none/s", KEYS, "in a container"),
        ("tmpfs", "/", "", KEYS, "in memory"),
        ("ext4", EMPTY_DIR, "redis://unused.invalid", KEYS, ""),
        ("ext4", EMPTY_DIR, "", OPEN, ""),
        ("ext4", "/", "", KEYS, ""),
    ],
)
async def test_status_says_if_budgets_cannot_be_kept(pod, tmp_path, *, file_system, root, url, keys, place):
    line = status(pod("a volume/budgets", url, keys=keys, mounts=mount_table(tmp_path, file_system, root)))
    assert place in line if place else not line


async def test_an_operator_can_refuse_tenants_with_budgets_while_redis_is_down(tmp_path):
    tenants = {"acme": {"responses_per_month": 2, "requests_per_minute": 3}, "free": {}}
    async with (
        state_server() as redis,
        verifiers() as workers,
        router(tmp_path, workers, tenants=tenants, state_redis=redis.url, budget_on_store_error="refuse") as served,
    ):

        async def is_served(tenant="acme"):
            return (await complete(served, tenant, model="big")).status_code == 200

        assert await is_served()
        redis.kill_now()
        await redis.ended()
        refused = await complete(served, "acme", model="big")
        assert (refused.status_code, refused.headers["retry-after"]) == (503, "1")
        assert int(refused.headers["x-ratelimit-remaining-requests"]) >= 2
        assert "REFUSED" in status(served.router)
        assert await is_served("free")
        await asyncio.to_thread(Path(redis.url.removeprefix("unix://")).parent.mkdir, exist_ok=True)
        await redis.launch()
        await until(is_served)
        assert (await complete(served, "acme", model="big")).status_code == 429
        assert "REFUSED" not in status(served.router)
