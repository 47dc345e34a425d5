"""What the Responses API does while the state's Redis is down or full."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest
from paceline.common.config.router import RouterConfig
from paceline.common.types.errors import NotFound, Unavailable
from paceline.router.http.responses.conversations import Conversations, Recalled
from paceline.router.http.storage.redis import Outages
from paceline.router.request_warnings import Warnings
from redis.asyncio import Redis
from redis.exceptions import ConnectionError as RedisConnectionError

from tests.support.redis_servers import state_server
from tests.support.scripted_model import Script, frontend, scripted_workers
from tests.support.waiting import until
from tests.unit.router.chat.kit import ASK
from tests.unit.router.chat.test_stored_responses import AGAIN, PATH, respond
from tests.unit.router.chat.test_stores import ADA


@asynccontextmanager
async def two_routers(script, **options):
    async with state_server() as redis, scripted_workers(script) as workers:
        settings = workers | {"state_redis": redis.url}
        async with frontend(settings, **options) as one, frontend(settings) as other:
            yield redis, one, other


async def shut_down(redis):
    """Stop the server, and keep its files."""
    with suppress(RedisConnectionError):
        async with Redis.from_url(redis.url, retry=None) as raw:
            await raw.shutdown()
    await redis.ended()


async def fill(redis):
    async with Redis.from_url(redis.url) as raw:
        await raw.config_set("maxmemory", 1)


@pytest.mark.parametrize(("fault", "cause"), [(shut_down, "does not answer"), (fill, "is full")])
async def test_a_lasting_fault_refuses_only_requests_that_need_storing_and_before_any_work(fault, cause):
    script = Script("Noon.")
    async with two_routers(script, outage_wait_s=0.01) as (redis, served, _):
        first = await respond(served)
        await fault(redis)
        script.prompts.clear()
        for path, body, headers in (
            (PATH, {"input": "Hi"}, {}),
            (PATH, {"input": "Hi", "stream": True}, {}),
            (PATH, {"input": "Hi", "previous_response_id": first["id"]}, {}),
            ("/v1/chat/completions", {"messages": ASK}, {"idempotency-key": "job"}),
        ):
            refused = await served.http.post(path, json=body, headers=headers)
            assert (refused.status_code, refused.headers["retry-after"]) == (503, "1")
            assert cause in refused.json()["error"]["message"]
        assert not script.prompts
        assert (await respond(served, store=False))["status"] == "completed"
        assert (await served.http.post("/v1/chat/completions", json={"messages": ASK})).status_code == 200
        url = f"{PATH}/{first['id']}"
        unstored = {"input": [AGAIN], "previous_response_id": first["id"], "store": False}
        others = [
            await served.http.post(PATH, json=unstored),
            await served.http.get(url),
            await served.http.delete(url),
        ]
        assert [response.status_code for response in others] == [200 if fault is fill else 503] * 3


async def test_requests_that_arrive_during_a_restart_wait_and_are_served():
    script = Script("Noon.")
    async with two_routers(script) as (redis, one, other):
        first, deleted = await respond(one), await respond(one)
        await shut_down(redis)
        script.prompts.clear()
        waiting = asyncio.gather(
            one.http.post(PATH, json={"input": "Hi"}),
            one.http.post(PATH, json={"input": "Hi", "previous_response_id": first["id"]}),
            one.http.post("/v1/chat/completions", json={"messages": ASK}, headers={"idempotency-key": "job"}),
            other.http.get(f"{PATH}/{first['id']}"),
            other.http.delete(f"{PATH}/{deleted['id']}"),
        )
        assert (await respond(one, input="Without state", store=False))["status"] == "completed"
        assert all("Without state" in prompt for prompt in script.prompts)
        await redis.launch()
        assert [response.status_code for response in await waiting] == [200] * 5


def test_an_outage_ends_with_a_success_or_with_a_long_time_without_calls():
    outages = Outages()
    assert outages.record_failure("a", called_at=0, now=1) == 0
    assert outages.record_failure("a", called_at=2, now=101) == 100  # a slow failure is no gap
    assert outages.record_failure("b", called_at=102, now=103) == 0
    assert outages.record_failure("a", called_at=110, now=111) == 110
    assert outages.record_failure("a", called_at=500, now=501) == 0
    outages.record_success("a")
    assert outages.record_failure("a", called_at=502, now=503) == 0


async def test_a_long_stream_sends_the_server_as_many_commands_as_a_short_one():
    script, counts = Script("High tide is at noon. " * 20), []
    async with two_routers(script) as (redis, served, _), Redis.from_url(redis.url) as raw:
        for number, max_tokens in enumerate((16, 16, 400)):  # the first also opens the connections
            await raw.config_resetstat()
            body = {"input": f"Question {number}", "stream": True, "max_output_tokens": max_tokens}
            answer = await served.http.post(PATH, json=body)
            assert f'"output_tokens":{max_tokens},' in answer.text
            counts.append((await raw.info("commandstats"))["cmdstat_eval"]["calls"])
    assert counts[1] == counts[2]


@pytest.mark.parametrize("stream", [False, True])
async def test_a_response_that_ends_during_a_restart_waits_until_other_routers_can_read_it(stream):
    script = Script("High tide is at noon.")
    async with two_routers(script) as (redis, one, other):
        first = await respond(one)
        script.pause_after = "High tide"
        running = asyncio.create_task(respond(one, input=[AGAIN], previous_response_id=first["id"], stream=stream))
        await until(lambda: AGAIN["content"] in script.prompts[-1])
        await shut_down(redis)
        script.proceed.set()
        await until(lambda: not one.router.num_requests("default"))
        assert not running.done()
        await redis.launch()
        second = await running
        assert second["store"]
        for response in (second, first):
            assert (await other.http.get(f"{PATH}/{response['id']}")).json() == response


async def test_after_a_longer_outage_the_client_is_warned_and_the_response_is_stored_later():
    async with state_server() as redis:
        conversations = Conversations(RouterConfig(state_redis=redis.url), outage_wait_s=0.01)
        await shut_down(redis)
        response, warnings = {"id": "resp_1", "output": [], "tools": [], "text": {}, "metadata": {}}, Warnings()
        assert not await conversations.keep(ADA, Recalled({"input": "Hi"}), response, warnings)
        assert "not stored yet" in str(warnings.to_json())
        await redis.launch()

        async def is_stored():
            with suppress(NotFound, Unavailable):
                return await conversations.get(ADA, "resp_1") == response

        await until(is_stored)
        await conversations.close()
