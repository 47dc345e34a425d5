"""The formats that c02a330 introduced still open, with nothing lost. See formats/README.md.

tests/vllm/test_released_prefixes.py loads its prefixes from vLLM.
"""

import json
from contextlib import asynccontextmanager
from pathlib import Path

from tests.redis_servers import redis_client, redis_server, run_command
from tests.scripted_model import Script, frontend, scripted_workers
from tests.unit.chat.kit import ASK
from tests.unit.chat.test_stored_responses import KEYS, PATH, references, respond

RELEASE = Path(__file__).parent / "formats/c02a330"
EXPECTED = json.loads((RELEASE / "expected.json").read_text())
FIRST, SECOND = EXPECTED["responses"]
ADA = {"x-api-key": "ada"}


@asynccontextmanager
async def router_with_the_stored_responses(script):
    async with redis_server() as redis, redis_client(redis.url) as client, scripted_workers(script) as workers:
        for name, value in json.loads((RELEASE / "responses.json").read_text()).items():
            assert await run_command(client, "SET", name, value)
        settings = workers | {"affinity_redis": redis.url, "response_store": {"shared": True}}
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
