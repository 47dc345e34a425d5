"""A real resume is billed once. An invented, altered or replayed one pays for what it computes."""

import asyncio
import sqlite3
import time
from contextlib import AsyncExitStack, closing
from dataclasses import replace

import pytest
from paceline.common.types.errors import BudgetExceeded, DeadlineExceeded, Leaving, Overloaded, StaleLease
from paceline.common.types.requests import Resume
from paceline.router.audit.resumes import RESUME_WINDOW_S, ResumeHistory
from paceline.router.tenants.meter import Meter
from paceline.router.tenants.rate_limit import RateLimit
from paceline.router.tenants.receipt_stores import SqliteReceipts

from tests.support.redis_servers import redis_client, run_command, state_server
from tests.support.waiting import PATIENCE_S
from tests.unit.router.router_kit import PROMPT, ask, collect, tokens_of
from tests.unit.router.router_workers import plain
from tests.unit.router.routes.kit import router, verifiers
from tests.unit.router.tenants.kit import break_off, budgeted, charged, read, reported, resuming


@pytest.mark.parametrize("shared_by", ["folder", "redis", "folder after Redis is emptied"])
async def test_a_drain_loses_no_response_although_they_have_crossed_the_budget(tmp_path, shared_by):
    short, long = budgeted(6, limit=10), budgeted(30, limit=10)
    async with verifiers() as workers, AsyncExitStack() as stack:
        url = (await stack.enter_async_context(state_server())).url if shared_by != "folder" else ""
        old_folder = str(tmp_path / ("another machine" if shared_by == "redis" else "budgets"))
        old, new = [
            (await stack.enter_async_context(router(tmp_path, workers, state_redis=url, **settings))).router
            for settings in ({"budget_state_folder": old_folder}, {})
        ]
        streams = old.generate(short), old.generate(long)
        resumes = resuming(short, *await read(streams[0], 2)), resuming(long, *await read(streams[1], 20))
        await old.close()
        if "emptied" in shared_by:
            async with redis_client(url) as client:
                await run_command(client, "FLUSHALL", "SYNC")
        for stream in streams:
            with pytest.raises(Leaving):
                await anext(stream)
        for request in reversed(resumes):
            rest = tokens_of(await collect(new, request))
            assert request.resume.committed + rest == plain(PROMPT, request.sampling.max_tokens, 1)
            with pytest.raises(BudgetExceeded):
                await collect(new, request)
    assert await charged(tmp_path) == reported(tmp_path) == (9 + 33, 2)


@pytest.mark.parametrize("num_received", [0, 3, 5, 8, 10], ids=["all lost", "some lost", "exact", "crash", "complete"])
async def test_a_resume_is_billed_once_wherever_the_client_stopped(tmp_path, num_received):
    request = budgeted(10, limit=4)
    async with verifiers() as workers, router(tmp_path, workers) as served:
        started, _ = await break_off(served.router, request, 5)
        await collect(served.router, resuming(request, started, plain(PROMPT, num_received, 1)))
    assert await charged(tmp_path) == reported(tmp_path) == (13, 1)


async def test_a_resume_takes_over_a_live_stream_and_survives_a_failed_try(tmp_path):
    request = budgeted(10, limit=4)
    async with verifiers() as workers, router(tmp_path, workers) as served:
        stream = served.router.generate(request)
        resume = resuming(request, *await read(stream, 5))
        workers[0].script.overloaded = True
        with pytest.raises((Overloaded, DeadlineExceeded)):
            await collect(served.router, replace(resume, timeout_s=0.05))
        workers[0].script.overloaded = False
        await collect(served.router, resume)
        with pytest.raises(StaleLease):
            await anext(stream)
    assert await charged(tmp_path) == reported(tmp_path) == (13, 1)


async def test_a_resume_does_not_charge_the_rate_limit_again(tmp_path):
    rate, request = RateLimit(None, 100, lambda: 0.0), ask(10, model="big")
    async with verifiers() as workers, router(tmp_path, workers) as served:
        resume = resuming(request, *await break_off(served.router, request, 5, Meter(rate)))
        await break_off(served.router, resume, 5, Meter(rate))
    assert rate.headers()["x-ratelimit-remaining-tokens"] == "87"


async def test_invented_resumes_with_one_id_each_pay_in_their_own_period(tmp_path):
    async with verifiers() as workers, router(tmp_path, workers) as served:
        for number in range(4):
            since = time.time()
            resume = Resume(PROMPT, (65 + number,) * (90 + number), 1, "class-a", 1, "invented")
            await collect(served.router, budgeted(100, tokens=None, resume=resume))
    assert await charged(tmp_path) == reported(tmp_path) == (4 * 103, 4)
    assert reported(tmp_path, since=since) == (103, 1)


@pytest.mark.parametrize("change", ["max_tokens", "temperature", "tokens", "replay"])
async def test_an_altered_or_replayed_resume_is_a_new_request(tmp_path, change):
    request = budgeted(10)
    async with verifiers() as workers, router(tmp_path, workers) as served:
        started, received = await break_off(served.router, request, 5)
        real = resuming(request, started, received)
        resumes, expected = {
            "max_tokens": ([resuming(budgeted(20), started, received)], (8 + 23, 2)),
            "temperature": ([replace(real, sampling=replace(real.sampling, temperature=0.3))], (8 + 13, 2)),
            "tokens": ([resuming(request, started, (65, *received[1:]))], (8 + 13, 2)),
            "replay": ([real] * 3, (3 * 13, 3)),
        }[change]
        for resume in resumes:
            await collect(served.router, resume)
    assert await charged(tmp_path) == reported(tmp_path) == expected


async def test_responses_that_were_begun_and_put_aside_cannot_all_cross_the_budget(tmp_path):
    request = budgeted(30, limit=25)
    async with verifiers() as workers, router(tmp_path, workers) as served:
        resumes = [resuming(request, *await break_off(served.router, request, 1)) for _ in range(5)]
        ends = await asyncio.gather(*(collect(served.router, resume) for resume in resumes), return_exceptions=True)
    assert sum(isinstance(end, BudgetExceeded) for end in ends) == 4
    assert await charged(tmp_path) == (4 * 4 + 33, 5)


def test_resumes_that_creep_forward_repeat_no_more_than_was_paid_for():
    history, num_free = ResumeHistory(100), 0
    for position in range(60, 100):
        if history.covers(position):
            history, num_free = history.after_stream(position, 100 - position), num_free + 100 - position
    assert num_free == 100


def database_with(table):
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute(f"CREATE TABLE {table}")
        return database.serialize()


BAD_FILES = {
    "text": b"not a database" * 100,
    "empty": b"",
    "truncated": database_with("receipts (key PRIMARY KEY, value, expires_at)")[:5000],
    "other columns": database_with("receipts (shop, total)"),
    "other types": database_with("receipts (key INTEGER PRIMARY KEY, value, expires_at)"),
    "other constraints": database_with("receipts (key, value CHECK (value = 1), expires_at)"),
}


@pytest.mark.parametrize("content", BAD_FILES)
async def test_the_receipt_file_is_replaced_if_corrupt_and_its_receipts_expire(tmp_path, content):
    now = 0
    (tmp_path / "receipts-v1.sqlite").write_bytes(BAD_FILES[content])
    first, second = (SqliteReceipts(tmp_path, PATIENCE_S, clock=lambda: now) for _ in range(2))
    await first.put({"key": b"receipt"})
    assert await second.get("key") == b"receipt"
    assert sorted(await asyncio.gather(first.claim("stream"), second.claim("stream"))) == [False, True]
    now += RESUME_WINDOW_S + 1
    assert await second.get("key") == b""
    assert not list(tmp_path.glob("*corrupt*"))
    await asyncio.gather(first.close(), second.close())
