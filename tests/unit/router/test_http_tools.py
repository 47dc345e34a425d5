"""Tools as OpenAI's own client has them, against a router that answers from a script."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass
from typing import Any

import openai
import pytest
from openai.types.chat import ChatCompletion, ChatCompletionChunk
from paceline.router.backend import TokenReader
from paceline.router.http.requests import parse_chat
from paceline.types.errors import InvalidRequest, Unsupported
from paceline.types.messages import Finish, FinishReason, RoundStats, TokenSource, Verdict
from paceline.types.params import MAX_GRAMMAR_CHARS, GrammarKind
from paceline.types.requests import (
    Committed,
    Completed,
    Event,
    Request,
    Started,
    Toolbox,
    ToolCall,
    ToolCalls,
    ToolResult,
)

from tests.unit.router.scripted_router import MODEL, ScriptedRouter
from tests.unit.router.test_http_api import client_of

ASKED: list[Any] = [{"role": "user", "content": "How is it in Oslo?"}]
SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}
TOOLS: list[Any] = [
    {"type": "function", "function": {"name": "get_weather", "description": "Now.", "parameters": SCHEMA}},
    {"type": "function", "function": {"name": "stop", "strict": True}},
]
OSLO = '{"city": "Oslo"}'
MARKERS = re.compile(r"<\|python_tag\|>|\[TOOL_CALLS\]|.", re.DOTALL)  # special tokens; others are a character each
SPECIAL = {"<|python_tag|>": 0x110000, "[TOOL_CALLS]": 0x110001}


@dataclass(slots=True)
class Speaking(ScriptedRouter):
    """Says a text, so many tokens a round. An answer's text lacks special tokens, as from a target."""

    says: str = ""
    per_round: int = 3

    async def _events(self, request: Request) -> AsyncGenerator[Event, None]:
        ids = (request.request_id, "s-1", "fake", MODEL.fingerprint, MODEL.numerics_class)
        yield Started(*ids, (1, 2, 3), 7, 1)
        tokens = MARKERS.findall(self.says)
        for index in range(0, len(tokens), self.per_round):
            chunk = tokens[index : index + self.per_round]
            spelled = "".join(token for token in chunk if token not in SPECIAL)
            numbers = tuple(SPECIAL.get(token) or ord(token) for token in chunk)
            sources = (TokenSource.ACCEPTED,) * (len(chunk) - 1) + (TokenSource.CORRECTED,)
            yield Committed(index, Verdict(numbers, sources, len(chunk), len(chunk) - 1, spelled), index, 1)
        yield Completed(self.finish, 3, len(tokens), RoundStats())

    def token_reader(self, model: str, prompt: Sequence[int]) -> TokenReader:
        return _Characters()


class _Characters:
    def read(self, token: int) -> str:
        return {number: text for text, number in SPECIAL.items()}.get(token) or chr(token)

    feed = read


async def told(router: ScriptedRouter, **options: Any) -> tuple[ChatCompletion, list[ChatCompletionChunk]]:
    """The same answer whole and streamed."""
    asked: dict[str, Any] = {"model": "fake", "messages": ASKED, "tools": TOOLS, **options}
    async with client_of(router) as client:
        whole = await client.chat.completions.create(**asked)
        stream = await client.chat.completions.create(**asked, stream=True, stream_options={"include_usage": True})
        chunks = [chunk async for chunk in stream]
    for answer in (whole, *chunks):
        type(answer).model_validate(answer.model_dump(), strict=True)
    return whole, chunks


def put_together(chunks: Sequence[ChatCompletionChunk]) -> tuple[str, list[tuple[str, str, str]], str | None]:
    """Text, calls and end of a stream, as OpenAI says to put them together."""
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
    ("family", "says", "text"),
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
async def test_a_call_is_told_whole_and_in_a_stream(family: str, says: str, text: str, per_round: int) -> None:
    router = Speaking(says=says, per_round=per_round, tools_as=family)
    whole, chunks = await told(router)
    message = whole.choices[0].message
    assert (message.content or "", message.content is None) == (text, not text)
    assert message.tool_calls is not None
    (call,) = message.tool_calls
    assert call.type == "function"
    assert (call.function.name, call.function.arguments) == ("get_weather", OSLO)
    streamed, calls, finish = put_together(chunks)
    assert (streamed, [each[1:] for each in calls]) == (text, [("get_weather", OSLO)])
    assert finish == whole.choices[0].finish_reason == "tool_calls"
    assert chunks[-1].usage == whole.usage
    assert whole.usage is not None
    assert whole.usage.completion_tokens == len(MARKERS.findall(says))
    ((session, noted), (_, again)) = router.noted
    assert (session, noted[0].name, noted[0].arguments) == ("s-1", "get_weather", OSLO)
    assert (noted[0].call_id, again[0].call_id) == (call.id, calls[0][0])


async def test_openais_own_reader_of_streams_takes_it() -> None:
    async with (
        client_of(Speaking(says=HERMES)) as client,
        client.chat.completions.stream(model="fake", messages=ASKED, tools=TOOLS) as stream,
    ):
        kinds = [event.type async for event in stream]
        answer = await stream.get_final_completion()
    assert "tool_calls.function.arguments.done" in kinds
    assert answer.choices[0].message.tool_calls is not None
    (call,) = answer.choices[0].message.tool_calls
    assert call.function.arguments == OSLO


async def test_an_answer_without_calls_is_text() -> None:
    for says in ("Cold.\n", "<tool_call>nonsense</tool_call>", " "):
        whole, chunks = await told(Speaking(says=says))
        assert whole.choices[0].message.content == put_together(chunks)[0] == says
        assert whole.choices[0].message.tool_calls is None
        assert whole.choices[0].finish_reason == "stop"


async def test_an_answer_that_was_cut_says_so() -> None:
    router = Speaking(says=HERMES[:-20], finish=Finish(FinishReason.LENGTH))
    whole, chunks = await told(router)
    assert whole.choices[0].finish_reason == put_together(chunks)[2] == "length"


async def test_one_call_at_most_if_they_may_not_be_parallel() -> None:
    whole, chunks = await told(Speaking(says=HERMES + HERMES), parallel_tool_calls=False)
    assert len(whole.choices[0].message.tool_calls or ()) == len(put_together(chunks)[1]) == 1


async def test_a_stop_string_ends_a_text_that_is_read_token_by_token() -> None:
    whole, _ = await told(Speaking(says="One, two", per_round=1000), stop=[", two"])
    assert whole.choices[0].message.content == "One"


async def test_log_probabilities_are_told_though_text_is_held_back() -> None:
    whole, chunks = await told(ScriptedRouter(), logprobs=True)
    streamed = [
        each
        for chunk in chunks
        for choice in chunk.choices
        for each in (choice.logprobs and choice.logprobs.content) or ()
    ]
    assert whole.choices[0].logprobs is not None
    assert streamed == whole.choices[0].logprobs.content != []


async def test_what_the_router_is_asked() -> None:
    router = Speaking(says="ok")
    history = [
        *ASKED,
        {"role": "assistant", "content": None, "tool_calls": [
            {"id": "call_1", "type": "function", "function": {"name": "get_weather", "arguments": OSLO}}
        ]},
        {"role": "tool", "tool_call_id": "call_1", "content": "5 °C"},
    ]  # fmt: skip
    for choice in ("auto", "required", {"type": "function", "function": {"name": "stop"}}, "none"):
        await told(router, messages=history, tool_choice=choice)
    auto, required, named, none = router.requests[::2]
    calls = ToolCalls("", (ToolCall("call_1", "get_weather", OSLO),))
    assert auto.messages == (
        ("user", ASKED[0]["content"]),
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
    assert auto.sampling.grammar is none.sampling.grammar is None
    for request in (required, named):
        assert request.sampling.grammar is not None
        assert request.sampling.grammar.kind is GrammarKind.LARK


async def test_where_a_model_has_no_way_of_its_own_text_and_calls_share_a_grammar() -> None:
    router = Speaking(says="ok", tools_as="json")
    await told(router)
    as_schema = {"type": "json_schema", "json_schema": {"name": "n", "schema": SCHEMA}}
    native = Speaking(says=OSLO)
    whole, _ = await told(native, response_format=as_schema)
    assert whole.choices[0].message.content == OSLO
    for request in (router.requests[0], native.requests[0]):
        assert request.tools is not None
        assert request.tools.form == "json"
        assert request.sampling.grammar is not None


def test_without_tools_nothing_is_said_of_them() -> None:
    unused: list[dict[str, Any]] = [
        {}, {"tools": []}, {"tools": None, "tool_choice": "auto"}, {"tools": TOOLS, "tool_choice": "none"}
    ]  # fmt: skip
    for nothing in unused:
        assert parse_chat({"messages": ASKED, "parallel_tool_calls": True} | nothing).tools is None


def _tool(**fields: Any) -> dict[str, Any]:
    return {"tools": [{"type": "function", "function": {"name": "f", **fields}}]}


def _deep(levels: int) -> dict[str, Any]:
    schema: dict[str, Any] = {"type": "object"}
    for _ in range(levels):
        schema = {"type": "object", "properties": {"x": schema}}
    return schema


def _message(**fields: Any) -> dict[str, Any]:
    return {"messages": [*ASKED, {"role": "assistant", **fields}]}


def _call(**fields: Any) -> dict[str, Any]:
    return _message(
        tool_calls=[{"id": "x", "type": "function", "function": {"name": "f", "arguments": "{}"}, **fields}]
    )


REFUSED: list[tuple[dict[str, Any], type[InvalidRequest], str]] = [
    ({"tools": "f"}, InvalidRequest, "tools"),
    ({"tools": [5]}, InvalidRequest, "tools.0"),
    ({"tools": TOOLS * 65}, InvalidRequest, "tools"),
    ({"tools": TOOLS * 2}, InvalidRequest, "tools"),
    ({"tools": [{"type": "web_search"}]}, Unsupported, "tools.0.type"),
    (_tool(name="a b"), InvalidRequest, "tools.0.function.name"),
    (_tool(name="x" * 65), InvalidRequest, "tools.0.function.name"),
    (_tool(wizardry=True), InvalidRequest, "tools.0"),
    (_tool(description=5), InvalidRequest, "tools.0.function.description"),
    (_tool(description="x" * 2**20), InvalidRequest, "tools"),
    (_tool(parameters=[1]), InvalidRequest, "tools.0.function.parameters"),
    (_tool(parameters={"type": "string"}), InvalidRequest, "tools.0.function.parameters"),
    (_tool(parameters={"title": "\ud800"}), InvalidRequest, "tools.0.function.parameters"),
    (_tool(parameters=_deep(20)), InvalidRequest, "tools.0.function.parameters"),
    ({"tool_choice": "required"}, InvalidRequest, "tool_choice"),
    (_tool() | {"tool_choice": "perhaps"}, InvalidRequest, "tool_choice"),
    (_tool() | {"tool_choice": {"type": "function", "function": {"name": "g"}}}, InvalidRequest, "tool_choice"),
    (_tool() | {"tool_choice": {"type": "allowed_tools"}}, Unsupported, "tool_choice.type"),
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
def test_what_cannot_be_meant_is_refused_by_name(
    fields: dict[str, Any], error: type[InvalidRequest], field: str
) -> None:
    with pytest.raises(InvalidRequest) as caught:
        parse_chat({"messages": ASKED, **fields})
    assert type(caught.value) is error
    assert caught.value.field == field
    assert len(str(caught.value)) < 500


async def test_what_a_grammar_cannot_hold_is_refused_by_name() -> None:
    long = _tool(parameters={"type": "object", "description": "x" * MAX_GRAMMAR_CHARS})
    async with client_of(Speaking(says="ok")) as client:
        ask: Any = client.chat.completions.create
        assert (await ask(model="fake", messages=ASKED, **long)).choices
        with pytest.raises(openai.BadRequestError, match="tools: expected schemas of at most"):
            await ask(model="fake", messages=ASKED, tool_choice="required", **long)
        with pytest.raises(openai.BadRequestError, match="tools beside a grammar of kind regex"):
            await ask(model="fake", messages=ASKED, tools=TOOLS, extra_body={"guided_regex": "a"})
