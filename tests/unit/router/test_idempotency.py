"""A request that is repeated with its ``Idempotency-Key`` is charged once, and no response's id is issued twice."""

import asyncio
import re
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import openai
import pytest
from paceline.common.config.router import RouterConfig
from paceline.common.types.errors import Conflict
from paceline.router.audit.reading import find_responses
from paceline.router.http.idempotency import Attempt
from paceline.router.http.storage.service import Storage
from paceline.router.tenants.auth import ANONYMOUS, Caller, Keys, _digest
from redis.asyncio import Redis

from tests.support.http_clients import plain_http_client
from tests.support.redis_servers import state_server
from tests.support.scripted_model import Script, frontend, running_replica, scripted_cluster, scripted_workers
from tests.support.waiting import until
from tests.unit.router.chat.kit import ASK
from tests.unit.router.routes.kit import key_of, router, verifiers
from tests.unit.router.tenants.kit import charged, reported

CHAT = "/v1/chat/completions"
BODY = {"messages": ASK, "temperature": 0}
REQUESTS = {
    "/v1/completions": {"prompt": ["abc", "de"], "n": 2, "max_tokens": 4},
    CHAT: {"messages": ASK, "n": 2, "max_tokens": 4},
    "/v1/responses": {"input": ASK, "max_output_tokens": 4},
    "/v1/messages": {"messages": ASK, "max_tokens": 4},
}
JOB = {"idempotency-key": "job-42"}
ACME = {"x-api-key": key_of("acme")}


def code_of(response):
    return response.status_code, response.json()["error"]["code"], response.headers.get("x-should-retry")


@asynccontextmanager
async def two_routers(script, **settings):
    async with state_server() as redis, scripted_workers(script) as workers:
        settings |= workers | {"state_redis": redis.url}
        async with frontend(settings) as one, frontend(settings) as other:
            yield redis, one, other


@pytest.mark.parametrize("num_routers", [1, 2])
async def test_every_endpoint_repeats_its_first_answer_and_charges_once(tmp_path, num_routers):
    tenants = {"acme": {"tokens_per_month": 10**6}}
    async with AsyncExitStack() as stack:
        workers = await stack.enter_async_context(verifiers())
        url = (await stack.enter_async_context(state_server())).url if num_routers > 1 else ""
        routers = [
            await stack.enter_async_context(router(tmp_path, workers, tenants=tenants, state_redis=url))
            for _ in range(num_routers)
        ]
        for path, fields in REQUESTS.items():
            for stream in (False, True):
                body, headers = fields | {"model": "big", "stream": stream}, {"Idempotency-Key": f"{path} {stream}"}
                first = await routers[0].http.post(path, json=body, headers=ACME | headers)
                opened = workers[0].opened
                again = await routers[-1].http.post(path, json=dict(reversed(body.items())), headers=ACME | headers)
                assert (first.status_code, again.status_code, again.content) == (200, 200, first.content)
                for name in ("content-type", "x-request-id"):
                    assert again.headers[name] == first.headers[name]
                assert (again.headers["idempotent-replayed"], workers[0].opened) == ("true", opened)
    assert reported(tmp_path)[1] == 2 * (4 + 2 + 1 + 1)
    assert url or await charged(tmp_path) == reported(tmp_path)


@pytest.mark.parametrize("limit", [{"tokens_per_minute": 2}, {"requests_per_minute": 1}, {"tokens_per_day": 2}])
async def test_a_repeat_gets_its_answer_although_the_first_attempt_spent_the_limit(tmp_path, limit):
    async with verifiers() as workers, router(tmp_path, workers, tenants={"acme": limit}) as served:
        body = {"model": "big", "prompt": "abcdefghij", "max_tokens": 4}
        statuses = [
            (await served.http.post("/v1/completions", json=body, headers=ACME | {"idempotency-key": key})).status_code
            for key in "aabb"
        ]
        assert (statuses, workers[0].opened) == ([200, 200, 429, 429], 1)


async def test_of_concurrent_repeats_on_two_routers_one_runs_and_the_others_are_told_to_retry():
    script = Script("High tide is at noon.", pause_after="High tide")
    async with two_routers(script) as (_, one, other):
        calls = [asyncio.create_task(served.http.post(CHAT, json=BODY, headers=JOB)) for served in [one, other] * 4]
        await until(lambda: sum(call.done() for call in calls) == 7)
        for refused in (call.result() for call in calls if call.done()):
            assert (code_of(refused), refused.headers["retry-after"]) == ((409, "idempotency_key_in_use", None), "2")
        script.proceed.set()
        (first,) = filter(lambda response: response.is_success, await asyncio.gather(*calls))
        assert (await other.http.post(CHAT, json=BODY, headers=JOB)).content == first.content


async def test_a_key_belongs_to_one_request_of_one_api_key():
    keys = Keys({_digest(name): Caller("acme", key_id=name) for name in ("ada", "bob")})
    ada, bob = (JOB | {"x-api-key": name} for name in ("ada", "bob"))
    body = BODY | {"max_tokens": 9}
    async with scripted_cluster(Script("Noon."), keys=keys) as served:
        first = await served.http.post(CHAT, json=body, headers=ada)
        changed = await served.http.post(CHAT, json=body | {"seed": 1}, headers=ada)
        assert code_of(changed) == (409, "idempotency_key_reused", "false")
        elsewhere = await served.http.post("/v1/messages", json=body, headers=ada)
        assert (elsewhere.status_code, elsewhere.json()["error"]["type"]) == (409, "invalid_request_error")
        assert (await served.http.post(CHAT, json=body, headers=bob)).json()["id"] != first.json()["id"]
        long = await served.http.post(CHAT, json=body, headers=ada | {"idempotency-key": "k" * 256})
        assert (long.status_code, long.json()["error"]["param"]) == (400, "Idempotency-Key")


async def test_a_refused_request_frees_its_key():
    script = Script("High tide is at noon.", pause_after="High tide")
    async with scripted_cluster(script, max_sessions=1, max_waiting=0) as served:
        blocker = asyncio.create_task(served.http.post(CHAT, json=BODY))
        await until(lambda: script.prompts)
        for path, body, status in (
            (CHAT, BODY | {"temperature": -1}, 400),
            (CHAT, BODY | {"model": "other"}, 404),
            ("/v1/responses", {"input": "Hi", "previous_response_id": "resp_1"}, 400),
            (CHAT, BODY | {"stream": True}, 429),
            (CHAT, BODY, 429),
        ):
            assert (await served.http.post(path, json=body, headers=JOB)).status_code == status
        script.proceed.set()
        await blocker
        assert (await served.http.post(CHAT, json=BODY, headers=JOB)).status_code == 200


@pytest.mark.parametrize(
    ("settings", "fields"),
    [({}, {"store": False}), ({"content": "hashes"}, {}), ({"response_store": {"memory_bytes": 0}}, {})],
)
async def test_text_that_may_not_be_kept_is_not_and_a_repeat_is_refused(settings, fields):
    async with two_routers(Script("Noon."), **settings) as (redis, one, other), Redis.from_url(redis.url) as raw:
        first = await one.http.post(CHAT, json=BODY | fields, headers=JOB)
        again = await other.http.post(CHAT, json=BODY | fields, headers=JOB)
        assert code_of(again) == (409, "idempotency_key_spent", "false")
        assert first.json()["id"] in again.text
        assert {key.partition(b":")[0] for key in await raw.keys()} == {b"paceline-idempotency-v2"}


async def test_deleting_a_response_deletes_the_answer_to_its_key_but_not_to_its_follow_up():
    async with two_routers(Script("Noon.")) as (_, one, other):
        first = await one.http.post("/v1/responses", json={"input": ASK}, headers=JOB)
        body, headers = {"input": "And?", "previous_response_id": first.json()["id"]}, {"idempotency-key": "next"}
        second = await one.http.post("/v1/responses", json=body, headers=headers)
        await other.http.delete(f"/v1/responses/{first.json()['id']}")
        assert (await one.http.post("/v1/responses", json={"input": ASK}, headers=JOB)).status_code == 409
        assert (await other.http.post("/v1/responses", json=body, headers=headers)).content == second.content


async def test_openais_client_gets_the_answer_that_it_gave_up_on_and_does_not_retry_a_lasting_conflict():
    script = Script("High tide is at noon.", pause_after="High tide")
    async with (
        scripted_workers(script) as workers,
        running_replica(workers) as running,
        openai.AsyncOpenAI(base_url=f"{running.url}/v1", api_key="none", default_headers=JOB) as client,
    ):
        ask = client.chat.completions.with_raw_response.create
        abandoned = asyncio.create_task(ask(model="scripted", **BODY))
        await until(lambda: script.prompts)
        abandoned.cancel()
        await asyncio.wait([abandoned])
        with pytest.raises(openai.ConflictError, match="still running"):
            await client.with_options(max_retries=0).chat.completions.create(model="scripted", **BODY)
        script.proceed.set()
        again = await ask(model="scripted", **BODY)
        assert (again.headers["idempotent-replayed"], again.parse().choices[0].message.content) == (
            "true",
            script.say,
        )
        with pytest.raises(openai.ConflictError) as refusal:
            await ask(model="scripted", seed=1, **BODY)
        assert refusal.value.request.headers["x-stainless-retry-count"] == "0"


async def test_a_stream_that_its_client_stopped_is_not_charged_again():
    script = Script("High tide is at noon.", pause_after="High tide")
    body = BODY | {"stream": True, "speculation": {"mode": "off"}}
    async with scripted_workers(script) as workers, running_replica(workers) as running:
        async with plain_http_client(running.url) as http:
            async with http.stream("POST", CHAT, json=body, headers=JOB) as stream:
                await anext(line async for line in stream.aiter_lines() if '"content":"H' in line)

            async def is_spent():
                return code_of(await http.post(CHAT, json=body, headers=JOB))[1] == "idempotency_key_spent"

            await until(is_spent)
        script.proceed.set()


async def test_a_claim_is_renewed_while_its_router_lives_and_lapses_afterwards():
    async def claim(storage, lease_s):
        attempt = Attempt(storage, ANONYMOUS, "job", lease_s)
        attempt.inspect("chat", BODY)
        with suppress(Conflict):
            await attempt.claim()
            return attempt

    async with state_server() as redis, Redis.from_url(redis.url) as raw:
        dying, other = (Storage(RouterConfig(state_redis=redis.url), outage_wait_s=0) for _ in range(2))
        assert await claim(dying, 0.06)
        (key,) = await raw.keys("*:expiry")
        claimed = await raw.zrange(key, 0, -1, withscores=True)

        async def is_renewed():
            return await raw.zrange(key, 0, -1, withscores=True) != claimed

        await until(is_renewed)
        assert not await claim(other, 60)
        await dying.keys.close()  # like a killed router, it never writes again
        await until(lambda: claim(other, 0.06))
        await asyncio.gather(dying.close(), other.close())


async def test_a_repeated_request_id_gives_new_ids_that_each_find_their_own_audit_record(tmp_path):
    ids = []
    async with verifiers() as workers:
        for stream in (False, True):  # on a new router each time
            async with router(tmp_path, workers) as served:
                for path, fields in REQUESTS.items():
                    body = fields | {"model": "big", "stream": stream}
                    response = await served.http.post(path, json=body, headers={"x-request-id": "trace-1"})
                    assert response.headers["x-request-id"] == "trace-1"
                    (one,) = set(re.findall(r'"id":"((?:cmpl-|chatcmpl-|resp_|msg_)\w+~trace-1)"', response.text))
                    ids.append(one)
    assert len(set(ids)) == 8
    assert [len(find_responses(tmp_path / "audit", one)) for one in ids] == [4, 2, 1, 1] * 2
    assert len(find_responses(tmp_path / "audit", ids[2].replace("resp_", "msg_") + "_0")) == 1
    assert len(find_responses(tmp_path / "audit", "trace-1")) == 16
