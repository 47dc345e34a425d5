"""A request is granted, prepared, billed and logged once, whatever its choices and fallbacks."""

import asyncio
import json
import sys
from collections import Counter
from contextlib import AsyncExitStack, aclosing
from dataclasses import replace

import pytest
from paceline.common.types.errors import Overloaded
from paceline.common.types.requests import Completed, Quota
from paceline.router.audit.chain import list_log_files, read_log_lines
from paceline.router.audit.reading import find_responses, read_responses
from paceline.router.audit.shared_inputs import SHARED, WINDOW, InputPacker, InputUnpacker, SharedInput
from paceline.router.chat.tool_plan import plan_tools
from paceline.router.resolve import resolve
from paceline.router.tenants.meter import Meter
from paceline.router.tenants.rate_limit import RateLimit

from tests.support.waiting import until
from tests.unit.router.router_kit import ask, collect
from tests.unit.router.routes.kit import WITH_FALLBACK, complete, key_of, router, verifiers
from tests.unit.router.tenants.kit import AMPLE, break_off, budgeted, charged, read, reported


def acme(limit=AMPLE, **fields):
    return {"acme": {"tokens_per_month": limit, **fields}}


@pytest.mark.parametrize("budget", [{"tokens_per_month": 139 * 4 + 1}, {"responses_per_month": 140}])
async def test_a_batch_is_served_whole_or_refused_for_free(tmp_path, budget):
    async with verifiers() as workers, router(tmp_path, workers, WITH_FALLBACK, {"acme": budget}) as served:
        refused = await complete(served, "acme", prompt=["abc"] * 141, max_tokens=1)
        assert (refused.status_code, "fewer choices" in refused.text) == (429, True)
        invalid = await complete(served, "acme", prompt=[[1]] * 139 + [[999]], max_tokens=1)
        assert (invalid.status_code, workers[0].opened) == (400, 0)
        assert len((await complete(served, "acme", prompt=["abc"] * 140, max_tokens=1)).json()["choices"]) == 140
    assert await charged(tmp_path) == reported(tmp_path) == (560, 140)
    assert len(read_responses(tmp_path / "audit", lambda request: request["session"].startswith("none"))) == 2


@pytest.mark.parametrize("fields", [{}, {"max_sessions": 1}])
async def test_a_burst_on_two_routers_exceeds_a_budget_by_less_than_one_choice(tmp_path, fields):
    async with (
        verifiers() as workers,
        router(tmp_path, workers, WITH_FALLBACK, acme(50, **fields)) as first,
        router(tmp_path, workers, WITH_FALLBACK, acme(50, **fields)) as second,
    ):
        responses = await asyncio.gather(*(complete(served, "acme") for served in (first, second) * 16))
    assert Counter(response.status_code for response in responses) == {200: 8, 429: 24}
    assert await charged(tmp_path) == (56, 8)


async def test_requests_without_max_tokens_run_together_on_an_ample_budget_and_alone_on_a_small_one(tmp_path):
    async with verifiers(context_length=16, sessions_first=32) as workers, router(tmp_path, workers) as served:
        await asyncio.gather(*(collect(served.router, budgeted(None, 32 * 16, model="small")) for _ in range(32)))
        events = await collect(served.router, budgeted(None, 1, model="small", tenant="poor"))
        assert events[-1].completion_tokens == 13


async def test_a_reservation_covers_a_fallback_with_a_longer_context(tmp_path):
    route = {"model": "small", "fallbacks": ["big"]}
    body = {"model": "assistant", "messages": [{"role": "user", "content": "a"}], "n": 2}
    async with verifiers(context_length=128) as workers, router(tmp_path, workers, route, acme(1000)) as served:
        response = await served.http.post("/v1/chat/completions", json=body, headers={"x-api-key": key_of("acme")})
        assert (response.status_code, "lower max_tokens" in response.text) == (429, True)


@pytest.mark.parametrize("stream", [False, True])
async def test_a_batch_that_fails_pays_only_for_what_was_sent(tmp_path, stream):
    async with verifiers() as (big, small), router(tmp_path, (big, small), None, acme(max_sessions=1)) as served:
        sending = asyncio.create_task(complete(served, "acme", model="big", n=100, max_tokens=10, stream=stream))
        await until(lambda: big.opened > 2)
        await served.router.close()
        response = await sending
    chunks = [json.loads(line[6:]) for line in response.text.split("\n\n") if '"choices"' in line]
    num_sent = sum(len(chunk["choices"][0]["text"]) for chunk in chunks)
    assert (response.status_code, num_sent >= 20) == ((200, True) if stream else (503, False))
    assert (await charged(tmp_path))[0] == reported(tmp_path)[0] == (3 + num_sent if stream else 0)


async def test_a_client_that_hangs_up_pays_for_the_output_so_far_and_frees_the_rest(tmp_path):
    async with verifiers() as (big, small), router(tmp_path, (big, small), WITH_FALLBACK, acme(7000)) as served:
        sending = asyncio.create_task(complete(served, "acme", n=2, max_tokens=4000))
        await until(lambda: len(big.message_sizes) > 10)
        sending.cancel()
        assert (await complete(served, "acme")).status_code == 200
    assert await charged(tmp_path) == reported(tmp_path)


async def test_the_rate_limit_takes_a_prompt_once_for_all_choices_and_attempts(tmp_path):
    meter = Meter(RateLimit(None, 100, lambda: 0.0))
    meter.expect([ask(4, model="assistant", choice=index) for index in range(3)], buffered=False)
    route = WITH_FALLBACK | {"first_token_timeout_s": 0.02}
    async with verifiers() as workers, router(tmp_path, workers, route) as served:
        workers[0].script.silent = True
        for request in meter.requests:
            assert {
                event.model async for event in served.router.generate(request, meter) if hasattr(event, "model")
            } == {"small"}
    assert meter.rate.headers()["x-ratelimit-remaining-tokens"] == str(100 - 3 - 3 * 4)


async def test_queueing_causes_no_fallback_and_a_fallback_keeps_its_slot(tmp_path):
    route, quota = WITH_FALLBACK | {"first_token_timeout_s": 0.05}, Quota(max_sessions=1, max_waiting=2)
    async with verifiers() as workers, router(tmp_path, workers, route) as served:
        async with aclosing(served.router.generate(ask(2, model="big", quota=quota))) as running:
            await read(running, 2)
            workers[0].script.silent = True
            requests = [ask(2, model="assistant", quota=quota, request_id=name) for name in "abc"]
            waiting = asyncio.gather(*(collect(served.router, request) for request in requests[:2]))
            await until(lambda: served.router.stats()["waiting"] == 2)
            with pytest.raises(Overloaded):
                await collect(served.router, requests[2])
            await asyncio.sleep(0.1)  # longer than the timeout
        await waiting
    logged = [found.request for found in read_responses(tmp_path / "audit", lambda _: True)][1:]
    assert [f"{r['request_id']} {r['model']}" for r in logged] == ["c big", "a big", "a small", "b big", "b small"]


async def test_large_tools_are_planned_off_the_event_loop_and_a_prompt_is_resolved_once(tmp_path):
    calls = Counter()

    def count_calls(frame, event, _):
        if event == "call" and frame.f_code in (plan_tools.__code__, resolve.__code__):
            calls[frame.f_code.co_name] += 1

    async with verifiers(context_length=2**16) as workers, router(tmp_path, workers) as served:
        for size, expected in ((10, {"plan_tools": 1, "resolve": 1}), (20_000, {"resolve": 1})):
            tool = {"type": "function", "function": {"name": "f", "description": "d" * size}}
            body = {"model": "small", "messages": [{"role": "user", "content": "a"}], "tools": [tool]}
            calls.clear()
            sys.setprofile(count_calls)  # observes only this thread
            try:
                response = await served.http.post("/v1/chat/completions", json=body | {"n": 4, "max_tokens": 1})
            finally:
                sys.setprofile(None)
            assert (response.status_code, calls) == (200, expected)


async def test_a_long_prompt_is_logged_once_and_read_back_for_every_choice(tmp_path):
    prompt = "a long prompt é " * 100
    async with verifiers() as workers, router(tmp_path, workers, content="text") as served:
        await complete(served, model="big", prompt=prompt, n=8, stop=["0"], request_id="r")
    (path,) = list_log_files(tmp_path / "audit").values()
    content = b"".join(read_log_lines(path))
    assert content.count(prompt.encode()) == 1
    found = find_responses(tmp_path / "audit", "r")
    assert [(r.request["text"], r.request["options"]["stop"], r.findings) for r in found] == [(prompt, ["0"], [])] * 8
    path.unlink()
    path.with_name(path.name.removesuffix(".zst")).write_bytes(content.replace(b"a long", b"a fake"))
    assert all(response.findings for response in find_responses(tmp_path / "audit", "r"))


def test_a_shared_input_is_repeated_in_a_new_file_and_beyond_the_readers_window():
    inputs = [SharedInput({"options": {}, "text": f"{number:2000}"}) for number in range(WINDOW + 1)]
    for _file in range(2):
        packer, unpacker = InputPacker(), InputUnpacker()
        for shared in (*inputs, *reversed(inputs)):
            record = packer.pack({SHARED: shared})
            assert unpacker.unpack(record)
            assert record["text"] == shared.fields["text"]


async def test_a_full_queue_does_not_reject_the_rest_of_a_request_that_has_output(tmp_path):
    request, meter = ask(2, model="big", quota=Quota(max_sessions=1, max_waiting=0)), Meter()
    meter.expect([request, replace(request, choice=1)], buffered=True)
    async with verifiers() as workers, router(tmp_path, workers) as served:
        await break_off(served.router, request, 2, meter)
        async with aclosing(served.router.generate(request)) as other:
            await read(other, 1)
            rest = asyncio.create_task(break_off(served.router, meter.requests[1], 2, meter))
            await until(lambda: rest.done() or served.router.stats()["waiting"])
        assert len((await rest)[1]) == 2


@pytest.mark.parametrize("num_choices", [1, 3])
@pytest.mark.parametrize("buffered", [False, True])
async def test_a_crash_after_the_last_event_would_lose_no_usage(tmp_path, buffered, num_choices):
    meter = Meter()
    meter.expect([ask(4, model="big", tenant="acme", choice=index) for index in range(num_choices)], buffered=buffered)
    async with verifiers() as workers, router(tmp_path, workers) as served, AsyncExitStack() as streams:
        for request in meter.requests:
            stream = await streams.enter_async_context(aclosing(served.router.generate(request, meter)))
            while not isinstance(await anext(stream), Completed):
                pass
        logged = read_responses(tmp_path / "audit", lambda _: True)
        assert [response.outcome for response in logged] == ["length"] * num_choices
        assert reported(tmp_path) == (3 + 4 * num_choices, num_choices)
