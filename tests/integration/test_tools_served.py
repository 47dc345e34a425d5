"""Tool calls in a cluster. The fake model calls a tool only when the grammar forces it to."""

import asyncio
import json
from itertools import product
from typing import Any

from tests.integration.test_grammar_served import SCHEMA, SPECULATION, cluster

PARAMETERS = {name: value for name, value in SCHEMA.items() if name != "x-guidance"}
SEEDS = 9  # times two tool choices and six speculation settings: 108 calls with speculation
KEYS: dict[str, set[str]] = {"report": {"rider", "place"}, "stop": set()}
TOOLS = [
    {"type": "function", "function": {"name": "report", "parameters": PARAMETERS}},
    {"type": "function", "function": {"name": "stop", "parameters": {"type": "object", "properties": {}}}},
]


async def test_forced_calls_match_their_schemas_and_are_independent_of_speculation() -> None:
    async with cluster() as clients:
        for seed, choice in product(range(SEEDS), ("required", {"type": "function", "function": {"name": "report"}})):
            fields: dict[str, Any] = {"tools": TOOLS, "tool_choice": choice, "parallel_tool_calls": False}
            fields |= {"seed": seed, "max_tokens": 400}
            responses = await asyncio.gather(
                *(clients.chat(speculation=speculation, **fields) for speculation in SPECULATION)
            )
            choices = [response.json()["choices"][0] for response in responses]
            assert {choice["finish_reason"] for choice in choices} == {"tool_calls"}
            distinct_calls = {
                json.dumps([call["function"] for call in choice["message"]["tool_calls"]]) for choice in choices
            }
            ((function,),) = map(json.loads, distinct_calls)
            arguments = json.loads(function["arguments"])
            assert arguments.keys() == KEYS[function["name"]]
            assert arguments.get("place", 1) in range(1, 41)
            assert arguments.get("rider", "ada") in {"ada", "grace"}


async def test_message_content_matches_the_bytes_in_the_logprobs() -> None:
    """The comparison ignores the EOS token and an incomplete trailing UTF-8 sequence."""
    for tool_format in ("hermes", "llama"):
        async with cluster(tool_format=tool_format) as clients:
            responses = await asyncio.gather(
                *(clients.chat(tools=TOOLS, logprobs=True, seed=seed) for seed in range(8))
            )
        for response in responses:
            (choice,) = response.json()["choices"]
            token_bytes = b"".join(bytes(token["bytes"] or ()) for token in choice["logprobs"]["content"])
            text = token_bytes.decode(errors="replace").removesuffix("<|im_end|>")
            assert choice["message"]["content"].rstrip("\ufffd") == text.rstrip("\ufffd")
