"""Tool calling, tested with the OpenAI client against a scripted router."""

import json
from collections.abc import Sequence
from typing import Any

import openai
import pytest
from openai.types.chat import ChatCompletion, ChatCompletionChunk
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.common.types.messages import Finish, FinishReason
from paceline.common.types.params import MAX_GRAMMAR_CHARS, GrammarKind
from paceline.common.types.requests import (
    MessageBody,
    Toolbox,
    ToolCall,
    ToolResult,
)
from paceline.router.http.requests import parse_chat

from tests.unit.router.scripted_router import MARKERS, FixedTextRouter, ScriptedRouter
from tests.unit.router.test_http_api import client_of

MESSAGES: list[Any] = [{"role": "user", "content": "How is it in Oslo?"}]
SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}
TOOLS: list[Any] = [
    {"type": "function", "function": {"name": "get_weather", "description": "Now.", "parameters": SCHEMA}},
    {"type": "function", "function": {"name": "stop", "strict": True}},
]
OSLO = '{"city": "Oslo"}'


async def run_both_ways(router: ScriptedRouter, **options: Any) -> tuple[ChatCompletion, list[ChatCompletionChunk]]:
    """Run the same request without and with streaming."""
    asked: dict[str, Any] = {"model": "fake", "messages": MESSAGES, "tools": TOOLS, **options}
    async with client_of(router) as client:
        unstreamed = await client.chat.completions.create(**asked)
        stream = await client.chat.completions.create(**asked, stream=True, stream_options={"include_usage": True})
        chunks = [chunk async for chunk in stream]
    for response in (unstreamed, *chunks):
        type(response).model_validate(response.model_dump(), strict=True)
    return unstreamed, chunks


def assemble_stream(chunks: Sequence[ChatCompletionChunk]) -> tuple[str, list[tuple[str, str, str]], str | None]:
    """Assemble a stream's text, tool calls and finish reason as OpenAI documents."""
    text, calls, finish = "", list[tuple[str, str, str]](), None
    for chunk in chunks:
        for choice in chunk.choices:
            text += choice.delta.content or ""
            finish = choice.finish_reason or finish
            for delta in choice.delta.tool_calls or ():
                assert delta.function is not None
                if delta.id:
                    assert (delta.index, delta.type, delta.function.arguments) == (len(calls), "function", "")
                    calls.append((delta.id, delta.function.name or "", ""))
                else:
                    call_id, name, arguments = calls[delta.index]
                    calls[delta.index] = (call_id, name, arguments + (delta.function.arguments or ""))
    return text, calls, finish


HERMES = f'Let me see.\n<tool_call>\n{{"name": "get_weather", "arguments": {OSLO}}}\n</tool_call>'


@pytest.mark.parametrize(
    ("family", "output", "text"),
    [
        ("hermes", HERMES, "Let me see."),
        ("llama", f'<|python_tag|>{{"name": "get_weather", "parameters": {OSLO}}}', ""),
        ("mistral", f'[TOOL_CALLS][{{"name": "get_weather", "arguments": {OSLO}}}]', ""),
        (
            "deepseek",
            f"<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>get_weather<｜tool▁sep｜>{OSLO}<｜tool▁call▁end｜>",
            "",
        ),
        ("json", f'[{{"name": "get_weather", "arguments": {OSLO}}}]', ""),
    ],
)
@pytest.mark.parametrize("per_round", [1, 4, 1000])
async def test_tool_call_with_and_without_streaming(family: str, output: str, text: str, per_round: int) -> None:
    router = FixedTextRouter(output=output, per_round=per_round, tools_as=family)
    unstreamed, chunks = await run_both_ways(router)
    message = unstreamed.choices[0].message
    assert (message.content or "", message.content is None) == (text, not text)
    assert message.tool_calls is not None
    (call,) = message.tool_calls
    assert call.type == "function"
    assert (call.function.name, call.function.arguments) == ("get_weather", OSLO)
    streamed, calls, finish = assemble_stream(chunks)
    assert (streamed, [entry[1:] for entry in calls]) == (text, [("get_weather", OSLO)])
    assert finish == unstreamed.choices[0].finish_reason == "tool_calls"
    assert chunks[-1].usage == unstreamed.usage
    assert unstreamed.usage is not None
    assert unstreamed.usage.completion_tokens == len(MARKERS.findall(output))


async def test_openai_stream_helper_assembles_the_calls() -> None:
    async with (
        client_of(FixedTextRouter(output=HERMES)) as client,
        client.chat.completions.stream(model="fake", messages=MESSAGES, tools=TOOLS) as stream,
    ):
        kinds = [event.type async for event in stream]
        response = await stream.get_final_completion()
    assert "tool_calls.function.arguments.done" in kinds
    assert response.choices[0].message.tool_calls is not None
    (call,) = response.choices[0].message.tool_calls
    assert call.function.arguments == OSLO


async def test_output_without_calls_is_text() -> None:
    for output in ("Cold.\n", "<tool_call>nonsense</tool_call>", " "):
        unstreamed, chunks = await run_both_ways(FixedTextRouter(output=output))
        assert unstreamed.choices[0].message.content == assemble_stream(chunks)[0] == output
        assert unstreamed.choices[0].message.tool_calls is None
        assert unstreamed.choices[0].finish_reason == "stop"


async def test_truncated_output_finishes_with_length() -> None:
    router = FixedTextRouter(output=HERMES[:-20], finish=Finish(FinishReason.LENGTH))
    unstreamed, chunks = await run_both_ways(router)
    assert unstreamed.choices[0].finish_reason == assemble_stream(chunks)[2] == "length"


async def test_at_most_one_call_without_parallel_tool_calls() -> None:
    unstreamed, chunks = await run_both_ways(FixedTextRouter(output=HERMES + HERMES), parallel_tool_calls=False)
    assert len(unstreamed.choices[0].message.tool_calls or ()) == len(assemble_stream(chunks)[1]) == 1


async def test_stop_strings_apply_to_text_decoded_from_tokens() -> None:
    unstreamed, _ = await run_both_ways(FixedTextRouter(output="One, two", per_round=1000), stop=[", two"])
    assert unstreamed.choices[0].message.content == "One"


async def test_logprobs_are_sent_while_text_is_held_back() -> None:
    unstreamed, chunks = await run_both_ways(ScriptedRouter(), logprobs=True)
    streamed = [
        entry
        for chunk in chunks
        for choice in chunk.choices
        for entry in (choice.logprobs and choice.logprobs.content) or ()
    ]
    assert unstreamed.choices[0].logprobs is not None
    assert streamed == unstreamed.choices[0].logprobs.content != []


async def test_tools_and_grammar_passed_to_the_router() -> None:
    router = FixedTextRouter(output="ok")
    history = [
        *MESSAGES,
        {"role": "assistant", "content": None, "tool_calls": [
            {"id": "call_1", "type": "function", "function": {"name": "get_weather", "arguments": OSLO}}
        ]},
        {"role": "tool", "tool_call_id": "call_1", "content": "5 °C"},
    ]  # fmt: skip
    for choice in ("auto", "required", {"type": "function", "function": {"name": "stop"}}, "none"):
        await run_both_ways(router, messages=history, tool_choice=choice)
    auto, required, named, none = router.requests[::2]
    calls = MessageBody("", (ToolCall("call_1", "get_weather", OSLO),))
    assert auto.messages == (
        ("user", MESSAGES[0]["content"]),
        ("assistant", calls),
        ("tool", ToolResult("5 °C", "call_1")),
    )
    shown = [
        TOOLS[0],
        {"type": "function", "function": {"name": "stop", "parameters": {"type": "object", "properties": {}}}},
    ]
    assert auto.tools == required.tools == Toolbox(json.dumps(shown), "hermes")
    assert named.tools == Toolbox(json.dumps(shown[1:]), "hermes")
    assert none.tools == Toolbox("[]", "hermes")
    assert none.sampling.grammar is None
    for request in (auto, required, named):  # one of the tools is strict
        assert request.sampling.grammar is not None
        assert request.sampling.grammar.kind is GrammarKind.LARK


async def test_generic_format_uses_one_grammar_for_text_and_calls() -> None:
    router = FixedTextRouter(output="ok", tools_as="json")
    await run_both_ways(router)
    as_schema = {"type": "json_schema", "json_schema": {"name": "n", "schema": SCHEMA}}
    native = FixedTextRouter(output=OSLO)
    unstreamed, _ = await run_both_ways(native, response_format=as_schema)
    assert unstreamed.choices[0].message.content == OSLO
    for request in (router.requests[0], native.requests[0]):
        assert request.tools is not None
        assert request.tools.form == "json"
        assert request.sampling.grammar is not None


def test_request_without_tools_has_no_toolbox() -> None:
    unused: list[dict[str, Any]] = [
        {}, {"tools": []}, {"tools": None, "tool_choice": "auto"}, {"tools": TOOLS, "tool_choice": "none"}
    ]  # fmt: skip
    for nothing in unused:
        assert parse_chat({"messages": MESSAGES, "parallel_tool_calls": True} | nothing).tools is None


def _tool(**fields: Any) -> dict[str, Any]:
    return {"tools": [{"type": "function", "function": {"name": "f", **fields}}]}


def _deep(levels: int) -> dict[str, Any]:
    schema: dict[str, Any] = {"type": "object"}
    for _ in range(levels):
        schema = {"type": "object", "properties": {"x": schema}}
    return schema


def _message(**fields: Any) -> dict[str, Any]:
    return {"messages": [*MESSAGES, {"role": "assistant", **fields}]}


def _call(**fields: Any) -> dict[str, Any]:
    return _message(
        tool_calls=[{"id": "x", "type": "function", "function": {"name": "f", "arguments": "{}"}, **fields}]
    )


REFUSED: list[tuple[dict[str, Any], type[InvalidRequest], str]] = [
    ({"tools": "f"}, InvalidRequest, "tools"),
    ({"tools": [5]}, InvalidRequest, "tools.0"),
    ({"tools": TOOLS * 65}, InvalidRequest, "tools"),
    ({"tools": TOOLS * 2}, InvalidRequest, "tools"),
    ({"tools": [{"type": "web_search"}], "tool_choice": "required"}, Unsupported, "tools.0.type"),
    (_tool(name="a b"), InvalidRequest, "tools.0.function.name"),
    (_tool(name="x" * 257), InvalidRequest, "tools.0.function.name"),
    (_tool(wizardry=True), InvalidRequest, "tools.0"),
    (_tool(strict="yes"), InvalidRequest, "tools.0.function.strict"),
    (_tool(description=5), InvalidRequest, "tools.0.function.description"),
    (_tool(description="x" * 2**20), InvalidRequest, "tools"),
    (_tool(parameters=[1]), InvalidRequest, "tools.0.function.parameters"),
    (_tool(parameters={"type": "string"}), InvalidRequest, "tools.0.function.parameters"),
    (_tool(parameters={"title": "\ud800"}), InvalidRequest, "tools.0.function.parameters"),
    (_tool(parameters=_deep(20)), InvalidRequest, "tools.0.function.parameters"),
    ({"tool_choice": "required"}, InvalidRequest, "tool_choice"),
    (_tool() | {"tool_choice": "perhaps"}, InvalidRequest, "tool_choice"),
    (_tool() | {"tool_choice": {"type": "function", "function": {"name": "g"}}}, InvalidRequest, "tool_choice"),
    (_tool() | {"tool_choice": {"type": "web_search"}}, Unsupported, "tool_choice.type"),
    (_tool() | {"tool_choice": {"type": "allowed_tools"}}, InvalidRequest, "tool_choice.allowed_tools"),
    (_tool() | {"parallel_tool_calls": "yes"}, InvalidRequest, "parallel_tool_calls"),
    (_message(tool_calls="x"), InvalidRequest, "messages.1.tool_calls"),
    (_message(tool_calls=[5]), InvalidRequest, "messages.1.tool_calls.0"),
    (_message(tool_calls=[{}] * 129), InvalidRequest, "messages.1.tool_calls"),
    (_call(id="x" * 129), InvalidRequest, "messages.1.tool_calls.0.id"),
    (_call(type="custom"), Unsupported, "messages.1.tool_calls.0.type"),
    (_call(function={"name": "f", "arguments": 5}), InvalidRequest, "messages.1.tool_calls.0.function.arguments"),
    ({"messages": [{"role": "tool", "content": "x"}]}, InvalidRequest, "messages.0.tool_call_id"),
    ({"messages": [{"role": "tool", "tool_call_id": "x"}]}, InvalidRequest, "messages.0.content"),
]


@pytest.mark.parametrize(("fields", "error", "field"), REFUSED)
def test_invalid_options_are_rejected_by_name(fields: dict[str, Any], error: type[InvalidRequest], field: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        parse_chat({"messages": MESSAGES, **fields})
    assert type(caught.value) is error
    assert caught.value.field == field
    assert len(str(caught.value)) < 500


async def test_tools_that_no_grammar_can_express_are_rejected() -> None:
    documented = _tool(parameters={"type": "object", "description": "x" * MAX_GRAMMAR_CHARS}, strict=True)
    long = _tool(parameters={"properties": {"a": {"const": "x" * MAX_GRAMMAR_CHARS}}}, strict=True)
    async with client_of(FixedTextRouter(output="ok")) as client:
        ask: Any = client.chat.completions.create
        assert (await ask(model="fake", messages=MESSAGES, **documented)).choices
        with pytest.raises(openai.BadRequestError, match="tools: expected strict schemas that fit in a grammar"):
            await ask(model="fake", messages=MESSAGES, **long)
        with pytest.raises(openai.BadRequestError, match="tools cannot be combined with a regex grammar"):
            await ask(model="fake", messages=MESSAGES, tools=TOOLS, extra_body={"guided_regex": "a"})
