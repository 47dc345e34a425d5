"""The rate limit never refuses the resume of a response that it admitted, and a resume is no way around it."""

import asyncio
from contextlib import aclosing
from dataclasses import replace

import pytest
from paceline.common.types.errors import Overloaded
from paceline.router.audit.resumes import MAX_FREE_RESUMES
from paceline.router.tenants.auth import Caller
from paceline.router.tenants.meter import Meter
from paceline.router.tenants.rate_limit import MAX_UNPROVEN_RESUMES, RateLimit
from paceline_client import AsyncClient, OverloadedError, RetryPolicy

from tests.support.redis_servers import state_server
from tests.support.waiting import until
from tests.unit.router.router_kit import PROMPT, ask, tokens_of
from tests.unit.router.router_workers import plain
from tests.unit.router.routes.kit import key_of, router, verifiers
from tests.unit.router.tenants.kit import break_off, budgeted, charged, reported, resuming

REQUEST = ask(10, model="big")
SPENT_BY_ONE_REQUEST = [(1, None), (None, 2), (1, 2)]


def caller_with(requests_per_minute, tokens_per_minute, key="key"):
    rate = RateLimit(requests_per_minute, tokens_per_minute, lambda: 0.0)
    rate.share(None, key)
    return Caller("acme", rate=rate)


async def begin(served, caller, num_tokens, request=REQUEST):
    """Return the resume of a stream that broke after this many tokens."""
    return resuming(request, *await break_off(served.router, request, num_tokens, await Meter.admit(caller)))


async def resume(served, caller, request):
    return tokens_of([event async for event in served.router.generate(request, await Meter.admit_resume(caller))])


def remaining(caller, unit):
    return int(caller.rate.headers()[f"x-ratelimit-remaining-{unit}"])


@pytest.mark.parametrize("limits", SPENT_BY_ONE_REQUEST)
@pytest.mark.parametrize("num_received", [0, 5], ids=["in the prefill", "in the output"])
async def test_a_resume_passes_a_spent_limit_once(tmp_path, limits, num_received):
    caller = caller_with(*limits)
    async with verifiers() as workers, router(tmp_path, workers) as served:
        request = await begin(served, caller, num_received)
        assert await resume(served, caller, request) == plain(PROMPT, 10, 1)[num_received:]
        with pytest.raises(Overloaded, match="rate limit"):
            await resume(served, caller, request)
        with pytest.raises(Overloaded, match="rate limit"):
            await Meter.admit(caller)


@pytest.mark.parametrize("num_received", [0, 5])
async def test_a_resumed_response_counts_as_one_request_with_all_its_tokens(tmp_path, num_received):
    caller = caller_with(10, 100)
    async with verifiers() as workers, router(tmp_path, workers) as served:
        await resume(served, caller, await begin(served, caller, num_received))
    assert (remaining(caller, "requests"), remaining(caller, "tokens")) == (9, 87)


async def test_a_resume_from_the_prefill_still_pays_its_budget_for_the_prompt(tmp_path):
    caller = caller_with(1, 2)
    async with verifiers() as workers, router(tmp_path, workers) as served:
        await resume(served, caller, await begin(served, caller, 0, budgeted(10)))
    assert await charged(tmp_path) == reported(tmp_path) == (13, 1)


@pytest.mark.parametrize("limits", SPENT_BY_ONE_REQUEST)
@pytest.mark.parametrize("num_received", [0, 5])
async def test_an_invented_or_altered_resume_is_refused_and_spoils_nothing(tmp_path, limits, num_received):
    caller = caller_with(*limits)
    async with verifiers() as workers, router(tmp_path, workers) as served:
        real = await begin(served, caller, num_received)
        changes = [{"session_id": "invented"}, {"prompt_tokens": (65,)}, {"committed": (65, 66)}]
        altered = [replace(real, resume=replace(real.resume, **change)) for change in changes]
        altered.append(replace(real, sampling=replace(real.sampling, max_tokens=20)))
        for request in altered:
            with pytest.raises(Overloaded, match="rate limit"):
                await resume(served, caller, request)
        assert workers[0].opened == 1
        assert len(await resume(served, caller, real)) == 10 - num_received


async def test_a_spent_key_cannot_finish_what_another_key_began(tmp_path):
    fresh, spent = caller_with(1, None, "fresh"), caller_with(1, None, "spent")
    await Meter.admit(spent)
    async with verifiers() as workers, router(tmp_path, workers) as served:
        request = await begin(served, fresh, 5)
        for _ in range(2):
            with pytest.raises(Overloaded, match="rate limit"):
                await resume(served, spent, request)
        assert len(await resume(served, fresh, request)) == 5


@pytest.mark.parametrize("num_received", [0, 5])
async def test_resumes_that_are_dropped_after_each_prefill_run_out(tmp_path, num_received):
    caller = caller_with(1, None)
    async with verifiers() as workers, router(tmp_path, workers) as served:
        request = await begin(served, caller, num_received)
        for _ in range(MAX_FREE_RESUMES):
            async with aclosing(served.router.generate(request, await Meter.admit_resume(caller))) as events:
                await anext(events)
        with pytest.raises(Overloaded, match="rate limit"):
            await resume(served, caller, request)


async def test_a_spent_key_gets_only_so_many_receipts_checked():
    caller = caller_with(1, None)
    await Meter.admit(caller)
    for _ in range(2 * MAX_UNPROVEN_RESUMES):
        (await Meter.admit_resume(caller)).exempt(0, 1)
    for _ in range(MAX_UNPROVEN_RESUMES):
        await Meter.admit_resume(caller)
    with pytest.raises(Overloaded):
        await Meter.admit_resume(caller)


@pytest.mark.parametrize("in_prefill", [False, True])
async def test_the_sdk_leaves_a_draining_router_at_once_despite_a_shared_debt(tmp_path, in_prefill):
    prompt, tenants = [97] * 4000, {"acme": {"requests_per_minute": 1, "tokens_per_minute": 10}}
    async with verifiers() as workers, state_server() as redis:
        shared = {"state_redis": redis.url, "rate_limit_timeout_s": 60}
        async with (
            router(tmp_path, workers, tenants=tenants, **shared) as old,
            router(tmp_path, workers, tenants=tenants, **shared) as new,
            AsyncClient([old.address, new.address], api_key=key_of("acme"), retry=RetryPolicy(budget_s=30)) as client,
        ):
            script = workers[0].script
            script.pause = in_prefill
            async with client.stream(prompt, model="big", max_tokens=90, seed=1) as stream:
                if not in_prefill:
                    await anext(stream)
                    script.pause = True
                reading = asyncio.create_task(stream.result())
                await until(lambda: stream.started, "the response to start")
                await old.router.close()
                script.pause = False
                response = await reading
            assert (response.token_ids, response.resumes) == (plain(prompt, 90, 1), 1)
            with pytest.raises(OverloadedError, match="rate limit"):
                await client.generate(prompt, model="big")
