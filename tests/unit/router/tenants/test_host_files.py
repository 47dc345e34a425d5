"""The files of replaced pods neither accumulate in a network folder nor delay a new router."""

import os
import time

import pytest
from paceline.router.tenants.budgets.file_store import MAX_MERGES, SqliteCounters
from paceline.router.tenants.budgets.stores import Account
from paceline.router.tenants.receipt_stores import SqliteReceipts

from tests.support.waiting import PATIENCE_S

ACCOUNT = Account("acme", "2026-12")
DAY_S = 86_400


async def write_budget(folder, host, router=0, now=0.0):
    store = SqliteCounters(folder, PATIENCE_S, host)
    await store.exchange({ACCOUNT: {f"tokens {router:012x}": router}}, now)
    await store.close()


async def write_receipt(folder, host):
    store = SqliteReceipts(folder, PATIENCE_S, host)
    await store.put({"key": b"receipt"})
    await store.close()


def set_age(path, days):
    path.touch()
    os.utime(path, (time.time() - days * DAY_S,) * 2)


@pytest.mark.parametrize(("stem", "write"), [("budgets-v1", write_budget), ("receipts-v1", write_receipt)])
async def test_a_new_host_deletes_only_expired_files(tmp_path, stem, write):
    for host in ("gone.pod", "recent", "logging"):
        await write(tmp_path, host)
    for suffix in ("", "-wal", "-shm"):
        set_age(tmp_path / f"{stem}.gone.pod.sqlite{suffix}", 36)
    set_age(tmp_path / f"{stem}.recent.sqlite", 32)
    set_age(tmp_path / f"{stem}.logging.sqlite", 90)
    set_age(tmp_path / f"{stem}.logging.sqlite-wal", 1)
    set_age(tmp_path / f"{stem}.corrupt-1.sqlite", 90)
    set_age(tmp_path / "unrelated.sqlite", 90)
    set_age(tmp_path / f"{stem}.backup.sqlite", 90)
    before = set(os.listdir(tmp_path))
    await write(tmp_path, "new")
    deleted = before - set(os.listdir(tmp_path))
    assert deleted == {f"{stem}.gone.pod.{end}" for end in ("lock", "sqlite", "sqlite-wal", "sqlite-shm")}


async def test_a_host_whose_clock_is_ahead_deletes_nothing(tmp_path):
    await write_budget(tmp_path, "other")
    await write_budget(tmp_path, "ahead", now=time.time() + 365 * DAY_S)
    assert (tmp_path / "budgets-v1.other.sqlite").exists()


async def test_an_idle_host_starts_a_new_file_after_its_own_was_deleted(tmp_path):
    idle = SqliteCounters(tmp_path, PATIENCE_S, "idle")
    await idle.exchange({ACCOUNT: {"tokens 000000000001": 1}}, 0)
    for path in list(tmp_path.iterdir()):
        set_age(path, 36)
    await write_budget(tmp_path, "new", router=2)
    held = await idle.exchange({ACCOUNT: {"tokens 000000000003": 3}}, 0)
    await idle.close()
    assert sorted(held[ACCOUNT].values()) == [2, 3]
    assert not idle.corrupt_files


async def test_an_exchange_merges_the_newest_files_and_leaves_the_rest_to_the_next(tmp_path):
    routers = list(range(MAX_MERGES + 3))
    for router in routers:
        await write_budget(tmp_path / "apart", str(router), router)
        (path,) = (tmp_path / "apart").glob("*.sqlite")
        set_age(path.rename(tmp_path / path.name), days=router / 10)
    store = SqliteCounters(tmp_path, PATIENCE_S, "new")
    first = await store.exchange({ACCOUNT: {}}, 0)
    second = await store.exchange({ACCOUNT: {}}, 0)
    await store.close()
    assert sorted(first[ACCOUNT].values()) == routers[:MAX_MERGES]
    assert sorted(second[ACCOUNT].values()) == routers
