"""``previous_response_id`` and ``item_reference``, and the stores behind them."""

import asyncio

import pytest
from paceline.common.runtime.http.server import HttpServer
from paceline.common.runtime.machine.ports import shared_socket
from paceline.common.types.response_ids import possible_request_ids
from paceline.router.tenants.auth import Caller, Keys, _digest

from tests.support.http_clients import plain_http_client
from tests.support.redis_servers import state_server
from tests.support.scripted_model import Script, frontend, running_replica, scripted_cluster, scripted_workers
from tests.support.waiting import until
from tests.unit.router.chat.kit import ASK, CALL, PORT, THOUGHT, events, warnings_of
from tests.unit.router.routes import kit as routes

PATH = "/v1/responses"
TOOLS = [{"type": "function", "name": "tide", "parameters": PORT}]
AGAIN = {"role": "user", "content": "And tomorrow?"}
KEYS = Keys({_digest(name): Caller(name) for name in ("ada", "bob")})


async def respond(served, headers=None, **fields):
    body = {"input": ASK, "temperature": 0, "max_output_tokens": 300} | fields
    response = await served.http.post(PATH, json=body, headers=headers)
    return events(response)[-1]["response"] if fields.get("stream") else response.json()


def references(response):
    return [{"type": "item_reference", "id": item["id"]} for item in response["output"]]


@pytest.mark.parametrize("stream", [False, True])
async def test_references_give_the_prompt_of_the_whole_conversation(stream):
    script = Script(THOUGHT + "One moment.\n" + CALL)
    async with scripted_cluster(script) as served:
        first = await respond(served, tools=TOOLS, instructions="Only for now.", stream=stream)
        assert [item["type"] for item in first["output"]] == ["reasoning", "message", "function_call"]
        result = {"type": "function_call_output", "call_id": first["output"][-1]["call_id"], "output": "12:00"}
        prompts = []
        for fields in (
            {"input": [*ASK, *first["output"], result], "store": False},
            {"input": [*ASK, *references(first), result], "store": False},
            {"input": [*ASK, *({"id": item["id"]} for item in first["output"]), result]},
            {"input": [result], "previous_response_id": first["id"]},
        ):
            script.prompts.clear()
            second = await respond(served, tools=TOOLS, **fields)
            prompts.append(script.prompts[-1])
        assert len(set(prompts)) == 1
        assert ("Look it up." in prompts[0], "Only for now." in prompts[0]) == (True, False)
        assert (second["previous_response_id"], second["store"]) == (first["id"], True)
        assert (await served.http.delete(f"{PATH}/{first['id']}")).json()["deleted"]
        await respond(served, tools=TOOLS, input="Thanks.", previous_response_id=second["id"])
        assert script.prompts[-1].startswith(prompts[0])


async def test_a_response_can_be_read_until_it_is_deleted_and_only_by_its_tenant():
    ada, bob = ({"x-api-key": name} for name in ("ada", "bob"))
    async with scripted_cluster(Script("Noon."), keys=KEYS) as served:
        first = await respond(served, ada)
        url = f"{PATH}/{first['id']}"

        async def refusals(headers):
            return [
                (await respond(served, headers, previous_response_id=first["id"]))["error"]["code"],
                (await respond(served, headers, input=[*references(first), AGAIN]))["error"]["code"],
                (await served.http.get(url, headers=headers)).status_code,
                (await served.http.delete(url, headers=headers)).status_code,
            ]

        missing = ["previous_response_not_found", "item_not_found", 404, 404]
        assert await refusals(bob) == missing
        assert (await served.http.get(url)).status_code == 401
        assert (await served.http.get(url, headers=ada)).json() == first
        assert (await served.http.delete(url, headers=ada)).status_code == 200
        assert await refusals(ada) == missing


@pytest.mark.parametrize(
    ("settings", "fields", "cause"),
    [
        ({}, {"store": False}, "it has expired"),
        ({"response_store": {"memory_bytes": 0}}, {}, "stores none"),
        ({"tenant_content": {"default": "hashes"}}, {"store": True}, "stores none"),
        ({"response_store": {"memory_bytes": 1000}}, {"stream": True}, "displaced"),
    ],
)
async def test_a_response_that_is_not_stored_says_so_and_a_miss_names_the_remedy(settings, fields, cause):
    async with scripted_cluster(Script("Noon."), **settings) as served:
        first = await respond(served, **fields)
        error = (await respond(served, input=[*ASK, *references(first), AGAIN]))["error"]
    assert first["store"] is False
    assert warnings_of(first) == ([("not_stored", "store")] if "stream" in fields else [])
    assert (error["param"], cause in error["message"], "store: false" in error["message"]) == ("input.1.id", True, True)


async def test_responses_with_one_request_id_stay_apart():
    script = Script(lambda conversation: "Noon." if "high tide" in conversation else "Dusk.")
    async with scripted_cluster(script) as served:
        headers = {"x-request-id": "trace-1"}
        both = await asyncio.gather(respond(served, headers), respond(served, headers, input="When?"))
        for response, answer in zip(both, ("Noon.", "Dusk."), strict=True):
            await respond(served, input=[*references(response), AGAIN])
            assert answer in script.prompts[-1]
            assert "trace-1" in possible_request_ids(response["id"])
            assert "trace-1" in possible_request_ids(response["output"][0]["id"])


async def test_the_text_of_a_stopped_stream_can_be_referred_to():
    script = Script("High tide is at noon.", pause_after="High tide")
    async with scripted_cluster(script) as served:
        listener = shared_socket("127.0.0.1", 0)
        server = HttpServer(served.app, listener, grace_s=1)
        await server.start()
        body = {"input": ASK, "temperature": 0, "stream": True, "speculation": {"mode": "off"}}
        async with (
            plain_http_client(f"http://127.0.0.1:{listener.getsockname()[1]}") as http,
            http.stream("POST", PATH, json=body) as stream,
        ):
            stem = stream.headers["x-request-id"]
            await anext(line async for line in stream.aiter_lines() if line == "event: response.output_text.delta")

        async def is_stored():
            return (await served.http.get(f"{PATH}/resp_{stem}")).is_success

        await until(is_stored)
        script.proceed.set()
        await respond(served, input=[*ASK, {"type": "item_reference", "id": f"msg_{stem}_0"}, AGAIN])
        await server.stop()
    assert "<|im_start|>assistant\nH" in script.prompts[-1]


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"previous_response_id": 5}, "previous_response_id"),
        ({"input": [{"type": "item_reference"}]}, "input.0.id"),
        ({"input": [{"type": "item_reference", "id": ["\ud7ff"]}]}, "input.0.id"),
        ({"input": None}, "input"),
    ],
)
async def test_a_malformed_reference_is_refused(fields, param):
    async with scripted_cluster(Script("Noon.")) as served:
        assert (await respond(served, **fields))["error"]["param"] == param


async def test_routers_share_responses_through_redis():
    script = Script("Noon.")
    async with state_server() as redis, scripted_workers(script) as workers:
        settings = workers | {"state_redis": redis.url}
        async with frontend(settings, keys=KEYS) as one, frontend(settings, keys=KEYS) as other:
            ada = {"x-api-key": "ada", "x-request-id": "same"}
            first = await respond(one, ada)
            second = await respond(other, ada, input=[AGAIN], previous_response_id=first["id"])
            assert ("Noon." in script.prompts[-1], second["id"] == first["id"]) == (True, False)
            assert (await one.http.get(f"{PATH}/{second['id']}", headers={"x-api-key": "bob"})).status_code == 404
            assert (await one.http.delete(f"{PATH}/{second['id']}", headers=ada)).status_code == 200
            assert (await other.http.get(f"{PATH}/{second['id']}", headers=ada)).status_code == 404


async def test_a_response_that_ends_while_its_router_drains_can_be_continued_on_another():
    script = Script("High tide is at noon.", pause_after="High tide")
    async with state_server() as redis, scripted_workers(script) as workers:
        settings = workers | {"state_redis": redis.url}
        async with running_replica(settings) as leaving, plain_http_client(leaving.url) as http:
            running = asyncio.create_task(http.post(PATH, json={"input": ASK, "temperature": 0}))
            await until(lambda: script.prompts)
            stopping = asyncio.create_task(leaving.replica.stop())
            await asyncio.sleep(0)
            script.proceed.set()
            first, _ = await asyncio.gather(running, stopping)
        async with frontend(settings) as other:
            await respond(other, input=[AGAIN], previous_response_id=first.json()["id"])
    assert "High tide is at noon." in script.prompts[-1]


async def test_a_turn_that_is_refused_under_overload_can_be_sent_again():
    script = Script("High tide is at noon.")
    async with scripted_cluster(script, max_sessions=1, max_waiting=0) as served:
        body = {"input": [AGAIN], "previous_response_id": (await respond(served))["id"], "temperature": 0}
        script.pause_after = "High tide"
        blocker = asyncio.create_task(respond(served, input="Wait."))
        await until(lambda: "Wait." in script.prompts[-1])
        refused = await served.http.post(PATH, json=body, headers={"x-request-id": "turn"})
        script.proceed.set()
        await blocker
        retried = (await served.http.post(PATH, json=body, headers={"x-request-id": "turn"})).json()
        assert (refused.status_code, retried["status"]) == (429, "completed")
        await respond(served, input="Thanks.", previous_response_id=retried["id"])
    assert script.prompts[-1].count("High tide is at noon.") == 2


async def test_a_recalled_conversation_survives_a_fallback_and_is_charged_to_the_budget(tmp_path):
    tenants = {"a": {"tokens_per_day": 400}}
    async with (
        routes.verifiers() as (big, small),
        routes.router(tmp_path, [big, small], routes.WITH_FALLBACK, tenants) as served,
    ):

        async def turn(text, previous):
            fields = {"model": "assistant", "input": text, "previous_response_id": previous, "max_output_tokens": 2}
            return await respond(served, {"x-api-key": routes.key_of("a")}, **fields)

        first = await turn("x" * 200, None)
        await big.kill()
        await until(lambda: routes.models_up(served) == {"small"})
        second = await turn("y", first["id"])
        assert (first["model"], second["model"]) == ("big", "small")
        assert second["usage"]["input_tokens"] > first["usage"]["total_tokens"]
        assert "budget" in (await turn("z", second["id"]))["error"]["message"]
