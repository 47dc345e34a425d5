"""The formats that c02a330 introduced still open, with nothing lost. See formats/README.md.

tests/vllm/test_released_prefixes.py loads its prefixes from vLLM.
"""

import json
from contextlib import asynccontextmanager
from pathlib import Path

from tests.support.redis_servers import redis_client, redis_server, run_command, state_server
from tests.support.scripted_model import Script, frontend, scripted_workers
from tests.unit.router.chat.kit import ASK
from tests.unit.router.chat.test_stored_responses import KEYS, PATH, references, respond

RELEASE = Path(__file__).parent / "formats/c02a330"
EXPECTED = json.loads((RELEASE / "expected.json").read_text())
FIRST, SECOND = EXPECTED["responses"]
ADA = {"x-api-key": "ada"}


@asynccontextmanager
async def router_with_the_stored_responses(script):
    async with (
        redis_server() as redis,
        state_server() as state,
        redis_client(redis.url) as client,
        scripted_workers(script) as workers,
    ):
        for name, value in json.loads((RELEASE / "responses.json").read_text()).items():
            assert await run_command(client, "SET", name, value)
        settings = workers | {"affinity_redis": redis.url, "state_redis": state.url}
        async with frontend(settings, keys=KEYS) as served:
            yield served


async def test_shared_responses_are_read_by_their_tenant_and_keep_their_ids():
    async with router_with_the_stored_responses(Script("Noon.")) as served:
        assert (await respond(served, ADA | {"x-request-id": "first"}))["id"] != FIRST["id"] == "resp_first"
        for response in (FIRST, SECOND):
            url = f"{PATH}/{response['id']}"
            assert (await served.http.get(url, headers=ADA)).json() == response
            assert (await served.http.get(url, headers={"x-api-key": "bob"})).status_code == 404


async def test_a_shared_conversation_continues_with_the_releases_prompt():
    script = Script("Welcome.")
    released = EXPECTED["prompt_after_thanks"]
    async with router_with_the_stored_responses(script) as served:
        await respond(served, ADA, input="Thanks.", previous_response_id=SECOND["id"], tools=EXPECTED["tools"])
        assert script.prompts.pop() == released
        result = {"type": "function_call_output", "call_id": FIRST["output"][-1]["call_id"], "output": "12:00"}
        items = [*ASK, *references(FIRST), result, *references(SECOND), {"role": "user", "content": "Thanks."}]
        await respond(served, ADA, input=items, tools=EXPECTED["tools"])
        assert script.prompts[-1].endswith(released[released.index(ASK[0]["content"]) :])


async def test_a_shared_response_can_be_deleted_and_its_later_turns_live_on():
    script = Script("Welcome.")
    async with router_with_the_stored_responses(script) as served:
        third = await respond(served, ADA, input="Thanks.", previous_response_id=SECOND["id"], tools=EXPECTED["tools"])
        url = f"{PATH}/{SECOND['id']}"
        assert (await served.http.delete(url, headers={"x-api-key": "bob"})).status_code == 404
        assert [(await served.http.delete(url, headers=ADA)).status_code for _ in range(2)] == [200, 404]
        assert (await served.http.get(url, headers=ADA)).status_code == 404
        await respond(served, ADA, input="Bye.", previous_response_id=third["id"], tools=EXPECTED["tools"])
        assert script.prompts[-1].startswith(EXPECTED["prompt_after_thanks"])
