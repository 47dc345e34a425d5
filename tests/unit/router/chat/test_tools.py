"""Strict and non-strict tools, and calls that are cut short."""

import json

import pytest

from tests.support.scripted_model import OPENING_TEMPLATE, Script, scripted_cluster, tokenizer_files
from tests.unit.router.chat.kit import ASK, CALL, PORT, SPECULATION, THOUGHT, TOKENIZERS, chat, events, refusal, tool

UNENFORCEABLE = {
    "uniqueItems": {"type": "array", "uniqueItems": True},
    "propertyNames": {"type": "object", "propertyNames": {"maxLength": 3}},
    "path": {"type": "string", "format": "path"},
    "look-around": {"type": "string", "pattern": "(?=a)a"},
    "oneOf": {"oneOf": [{"type": "string"}, {"type": "string", "minLength": 1}]},
    "not": {"not": {"type": "string"}},
}
MALFORMED = [
    {"type": "str"},
    {"$ref": "#/$defs/missing"},
    {"$ref": "other.json"},
    {"type": "integer", "minimum": 2, "maximum": 1},
    {"enum": []},
    {"type": "array", "items": 5},
    {"type": "string", "enum": [f"value {number}" for number in range(9000)]},
]
GENERIC = tokenizer_files(OPENING_TEMPLATE)


def with_extra(schema):
    return PORT | {"properties": PORT["properties"] | {"extra": schema}, "required": ["port", "extra"]}


async def test_a_non_strict_tool_never_fails_over_its_schema():
    script = Script(THOUGHT + "Hi.")
    async with scripted_cluster(script, GENERIC) as served:
        for schema in [*UNENFORCEABLE.values(), *MALFORMED]:
            tools = [tool("label", with_extra(schema))]
            body = {"messages": ASK, "tools": tools, "max_tokens": 80}
            if len(json.dumps(schema)) < 10_000:  # the prompt would not fit
                response = await served.http.post("/v1/chat/completions", json=body)
                assert response.json()["choices"][0]["message"]["content"] == "Hi.", schema


async def test_the_rest_of_a_non_strict_schema_still_applies_to_a_required_call():
    script = Script(THOUGHT + '[{"name": "tide", "arguments": {"port": "Oslo", "extra": "a"}}]')
    async with scripted_cluster(script, GENERIC) as served:
        for keyword in ("path", "look-around", "oneOf"):
            tools = [tool(parameters=with_extra(UNENFORCEABLE[keyword]))]
            ((_, arguments),) = (await chat(served, tools=tools, tool_choice="required"))["calls"]
            assert json.loads(arguments)["port"] in {"Cork", "Vigo"}


async def test_a_strict_tool_that_cannot_be_enforced_is_refused_by_its_field():
    async with scripted_cluster(Script("Hi.")) as served:
        for keyword, schema in UNENFORCEABLE.items():
            tools = [tool(), tool("label", with_extra(schema), strict=True)]
            error = await refusal(served, tools=tools)
            assert error["param"] == "tools.1.function.parameters"
            assert keyword in error["message"]
        named = {"type": "function", "function": {"name": "label"}}
        assert (await refusal(served, tools=tools, tool_choice=named))["param"] == "tools.1.function.parameters"
        flat = [{"type": "function", **entry["function"]} for entry in tools]
        assert (await refusal(served, "/v1/responses", tools=flat))["param"] == "tools.1.parameters"
        schema = {"type": "json_schema", "json_schema": {"name": "n", "schema": UNENFORCEABLE["uniqueItems"]}}
        for fields in ({}, {"tools": [tool()]}):
            error = await refusal(served, response_format=schema, **fields)
            assert (error["param"], "uniqueItems" in error["message"]) == ("response_format", True)
            assert "%json" not in error["message"]


@pytest.mark.parametrize("files", TOKENIZERS.values(), ids=TOKENIZERS)
async def test_a_strict_tool_is_enforced_when_the_model_chooses(files):
    script = Script(THOUGHT + "Wait.\n" + CALL.replace('"Cork"', "7"))
    async with scripted_cluster(script, files) as served:
        assert (await chat(served, tools=[tool()]))["calls"] == [("tide", '{"port": 7}')]
        for speculation in SPECULATION:
            result = await chat(served, tools=[tool(strict=True)], speculation=speculation)
            ((_, arguments),) = result["calls"]
            assert (result["content"], json.loads(arguments)) == ("Wait.", {"port": "Cork"})
        script.say = THOUGHT + "No need."
        assert (await chat(served, tools=[tool(strict=True)]))["content"] == "No need."


@pytest.mark.parametrize(
    ("say", "limit", "finish"),
    [
        (f"{CALL}\n{CALL.replace('Cork', 'Vigo')}", {"stop": ["Vig"]}, "stop"),
        (f"{CALL}\n{CALL}", {"max_tokens": 95}, "length"),
        (f"{CALL}\n{CALL[:-20]}", {}, "stop"),
    ],
    ids=["stop string", "max_tokens", "end of output"],
)
async def test_a_call_that_was_cut_short_is_not_reported_as_complete(say, limit, finish):
    async with scripted_cluster(Script(say)) as served:
        result = await chat(served, tools=[tool()], **limit)
        assert (len(result["calls"]), result["finish"]) == (2, finish)

        renamed = {"max_output_tokens" if name == "max_tokens" else name: value for name, value in limit.items()}
        body = {"input": ASK, "tools": [{"type": "function", "name": "tide"}], "stream": True, **renamed}
        stream = events(await served.http.post("/v1/responses", json=body))
        response = stream[-1]["response"]
        assert response["status"] == "incomplete"
        assert [item["status"] for item in response["output"]] == ["completed", "incomplete"]
        assert sum(event["type"] == "response.function_call_arguments.done" for event in stream) == 1

        renamed = {"stop_sequences" if name == "stop" else name: value for name, value in limit.items()}
        body = {"messages": ASK, "max_tokens": 400, "tools": [{"name": "tide"}], **renamed}
        message = (await served.http.post("/v1/messages", json=body)).json()
        assert [block["input"] for block in message["content"]] == [{"port": "Cork"}]
        assert message["stop_reason"] != "tool_use"

        response = await served.sdk.chat(ASK, tools=[tool()], **limit)
        assert [call.arguments for call in response.message.tool_calls] == ['{"port": "Cork"}']
        assert response.truncated_tool_call.arguments == result["calls"][1][1]


async def test_a_stop_string_within_a_required_call_finishes_with_stop():
    async with scripted_cluster(Script()) as served:
        result = await chat(served, tools=[tool()], tool_choice="required", stop=["port"], reasoning_effort="none")
        assert (result["calls"], result["finish"]) == ([("tide", '{"')], "stop")
