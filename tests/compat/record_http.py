"""Records the JSON keys of the HTTP API's responses, using a source tree's own application and test kit.

To record a release, run this file from the root of its unpacked source:

    PYTHONPATH=services:clients/python:. python PATH/TO/record_http.py > PATH/TO/http_responses/COMMIT.json

Never edit or regenerate an existing recording.
"""

import asyncio
import json
import sys
from contextlib import aclosing
from typing import Any

import httpx
from paceline.common.types.capabilities import Capabilities
from paceline.router.http.app import http_app
from paceline.router.tenants.auth import Keys

from tests.unit.router.router_kit import ScriptedDraft, ScriptedVerifier, ask, cluster
from tests.unit.router.router_workers import VerifierScript
from tests.unit.router.scripted_router import FixedTextRouter, ScriptedRouter

KeyTree = dict[str, "KeyTree"]  # the elements of a list are merged under "[]"

TEXT = {"prompt": "x"}
CHAT = {"messages": [{"role": "user", "content": "x"}]}
INPUT = {"input": "x"}
STREAM = {"stream": True, "stream_options": {"include_usage": True}}
PROVENANCE = {"stream": True, "stream_options": {"include_provenance": True}}
TOKEN_IDS = {"return_token_ids": True}
CHAT_LOGPROBS = {"logprobs": True, "top_logprobs": 1}
CHAT_TOOLS = {"tools": [{"type": "function", "function": {"name": "f"}}], "tool_choice": "required"}
INPUT_TOOLS = {"tools": [{"type": "function", "name": "f"}], "tool_choice": "required"}
MESSAGE = CHAT | {"model": "fake", "max_tokens": 64}
MESSAGE_TOOLS = {"tools": [{"name": "f", "input_schema": {"type": "object"}}], "tool_choice": {"type": "any"}}
TOOL_CALL = '[{"name": "f", "arguments": {"a": 1}}]'

# Case -> (path, request body or None for GET, expected status).
CASES: dict[str, tuple[str, dict[str, Any] | None, int]] = {
    "completion": ("/v1/completions", TEXT, 200),
    "completion stream": ("/v1/completions", TEXT | STREAM, 200),
    "completion logprobs": ("/v1/completions", TEXT | {"n": 2, "logprobs": 1, "prompt_logprobs": 1}, 200),
    "completion token ids": ("/v1/completions", TEXT | TOKEN_IDS, 200),
    "completion stream token ids": ("/v1/completions", TEXT | TOKEN_IDS | PROVENANCE | {"logprobs": 1}, 200),
    "chat": ("/v1/chat/completions", CHAT, 200),
    "chat stream": ("/v1/chat/completions", CHAT | STREAM, 200),
    "chat logprobs": ("/v1/chat/completions", CHAT | CHAT_LOGPROBS | {"prompt_logprobs": 1}, 200),
    "chat token ids": ("/v1/chat/completions", CHAT | TOKEN_IDS, 200),
    "chat stream token ids": ("/v1/chat/completions", CHAT | CHAT_LOGPROBS | TOKEN_IDS | PROVENANCE, 200),
    "chat tools": ("/v1/chat/completions", CHAT | CHAT_TOOLS, 200),
    "chat stream tools": ("/v1/chat/completions", CHAT | CHAT_TOOLS | {"stream": True}, 200),
    "responses": ("/v1/responses", INPUT | {"include": ["message.output_text.logprobs"], "top_logprobs": 1}, 200),
    "responses stream": ("/v1/responses", INPUT | {"stream": True}, 200),
    "responses stream tools": ("/v1/responses", INPUT | INPUT_TOOLS | {"stream": True}, 200),
    "message": ("/v1/messages", MESSAGE, 200),
    "message stream": ("/v1/messages", MESSAGE | {"stream": True}, 200),
    "message tools": ("/v1/messages", MESSAGE | MESSAGE_TOOLS, 200),
    "message stream tools": ("/v1/messages", MESSAGE | MESSAGE_TOOLS | {"stream": True}, 200),
    "message token count": ("/v1/messages/count_tokens", CHAT | {"model": "fake"}, 200),
    "models": ("/v1/models", None, 200),
    "model": ("/v1/models/fake", None, 200),
    "tokenize": ("/tokenize", TEXT, 200),
    "detokenize": ("/detokenize", {"tokens": [120]}, 200),
    "tokenizer info": ("/tokenizer_info", None, 200),
    "liveness": ("/healthz", None, 200),
    "readiness": ("/readyz", None, 200),
    "version": ("/version", None, 200),
    "load": ("/load", None, 200),
    "invalid request": ("/v1/completions", TEXT | {"bogus": 1}, 400),
    "unauthenticated": ("/v1/models", None, 401),
    "unknown model": ("/v1/models/other", None, 404),
    "failed chat": ("/v1/chat/completions", CHAT, 500),
    "failed chat stream": ("/v1/chat/completions", CHAT | {"stream": True}, 200),
    "failed message": ("/v1/messages", MESSAGE, 500),
    "failed message stream": ("/v1/messages", MESSAGE | {"stream": True}, 200),
    "failed responses stream": ("/v1/responses", INPUT | {"stream": True}, 200),
}


def merge_keys(tree: KeyTree, value: object) -> None:
    if isinstance(value, dict):
        for key, child in value.items():
            merge_keys(tree.setdefault(key, {}), child)
    elif isinstance(value, list):
        for child in value:
            merge_keys(tree.setdefault("[]", {}), child)


def key_paths(tree: KeyTree, prefix: str = "") -> set[str]:
    return {path for key, child in tree.items() for path in (prefix + key, *key_paths(child, f"{prefix}{key}/"))}


def _key_tree(response: httpx.Response) -> KeyTree:
    """Merge the keys of a JSON body or of a stream's chunks. Named events are kept apart by their type."""
    tree: KeyTree = {}
    if not response.headers["content-type"].startswith("text/event-stream"):
        merge_keys(tree, response.json())
    for line in response.text.splitlines():
        if line.startswith("data: {"):
            chunk = json.loads(line.removeprefix("data: "))
            merge_keys(tree, {chunk["type"]: chunk} if "type" in chunk else chunk)
    return tree


async def _send(router: Any, path: str, body: dict[str, Any] | None, *, require_key: bool = False) -> httpx.Response:
    app = http_app(router, Keys({} if require_key else None))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
        return await client.request("GET" if body is None else "POST", path, json=body)


async def record() -> dict[str, KeyTree]:
    """Return the key tree of every case that the source tree supports."""
    trees = {}
    for name, (path, body, status) in CASES.items():
        router = ScriptedRouter(fail=RuntimeError("scripted failure") if name.startswith("failed") else None)
        if name.endswith("tools"):
            router = FixedTextRouter(output=TOOL_CALL, tools_as="json")
        response = await _send(router, path, body, require_key=status == 401)
        if response.status_code == status:
            trees[name] = _key_tree(response)
    trees["status"] = await _record_status()
    return trees


async def _record_status() -> KeyTree:
    """Query a real router with scripted workers while a request is running, so that every list has an element."""
    verifier = ScriptedVerifier(VerifierScript(capabilities=Capabilities(unsupported_options=frozenset({"option"}))))
    async with cluster([verifier], [ScriptedDraft()]) as router:
        async for _ in router.generate(ask()):
            pass
        verifier.script.pause = True
        async with aclosing(router.generate(ask())) as events:
            await anext(events)
            async with asyncio.timeout(30):
                while not router.stats()["leases"]:  # noqa: ASYNC110 - there is no event to wait for
                    await asyncio.sleep(0.01)
            response = await _send(router, "/internal/status", None)
            verifier.script.pause = False
    return _key_tree(response)


if __name__ == "__main__":
    lines = (f"  {json.dumps(name)}: {json.dumps(tree)}" for name, tree in asyncio.run(record()).items())
    sys.stdout.write("{\n" + ",\n".join(lines) + "\n}\n")
