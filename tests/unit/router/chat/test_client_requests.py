"""Messages and fields as SDKs and frameworks send them."""

import json

import pytest
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.common.types.requests import MessageBody, ToolCall, ToolResult
from paceline.router.http.requests import parse_chat
from paceline.router.http.responses.request import parse_response
from paceline.text.codec import TextCodec
from paceline.text.encoding import RequestTexts, encode

from tests.support.scripted_model import CONTEXT_LENGTH, Script, scripted_cluster, tokenizer_files
from tests.unit.router.chat.kit import ASK, chat, refusal, tool
from tests.unit.router.test_http_any_json import variants

EPHEMERAL = {"cache_control": {"type": "ephemeral"}}
THINKING = {"type": "thinking", "thinking": "Hm.", "signature": "s"}
CALLED = MessageBody("", (ToolCall("c", "f", '{"a": 1}'),))


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"content": "Hi", "parsed": {"a": 1}, "refusal": None, "annotations": [{"type": "url_citation"}]}, "Hi"),
        ({"content": "Hi", "reasoning": None, "reasoning_content": None, "audio": None, "images": []}, "Hi"),
        ({"content": "Hi", "provider_specific_fields": {"refusal": None}, "extra_content": {"a": 1}}, "Hi"),
        ({"content": None, "refusal": "No."}, "No."),
        ({"content": [{"type": "refusal", "refusal": "No."}]}, ("No.",)),
        ({"content": ["a", {"type": "text", "text": "b", "index": 0, "annotations": [], **EPHEMERAL}]}, ("a", "b")),
        ({"content": "Hi", "name": "planner"}, MessageBody("Hi", name="planner")),
        ({"content": "Hi", "reasoning_content": "Hm."}, MessageBody("Hi", reasoning="Hm.")),
        ({"reasoning": "Hm."}, MessageBody("", reasoning="Hm.")),
        ({"content": "", "thinking_blocks": [THINKING]}, MessageBody("", reasoning="Hm.")),
        (
            {"content": "", "reasoning_details": [{"type": "reasoning.text", "text": "Hm."}]},
            MessageBody("", reasoning="Hm."),
        ),
        ({"content": [THINKING, {"type": "text", "text": "Hi"}]}, MessageBody(("Hi",), reasoning="Hm.")),
        ({"tool_calls": [{"id": "c", "type": None, "function": {"name": "f", "arguments": {"a": 1}}}]}, CALLED),
        (
            {
                "tool_calls": [
                    {
                        "id": "c",
                        "index": 0,
                        **EPHEMERAL,
                        "function": {"name": "f", "arguments": '{"a": 1}', "parsed_arguments": {}},
                    }
                ]
            },
            CALLED,
        ),
    ],
)
def test_assistant_messages_can_be_sent_back(fields, expected):
    assert parse_chat({"messages": [{"role": "assistant", **fields}]}).messages == (("assistant", expected),)


def test_names_and_bookkeeping_are_accepted():
    messages = [
        {"role": "user", "content": [{"type": "text", "text": "Hi", **EPHEMERAL}], "name": "Ann Lee", "id": "m1"},
        {"role": "tool", "tool_call_id": "c", "content": None, "status": "success", "artifact": [1]},
    ]
    parsed = parse_chat({"messages": messages, "tools": [tool() | EPHEMERAL], "client_metadata": {"a": "b"}})
    assert parsed.messages == (("user", MessageBody(("Hi",), name="Ann Lee")), ("tool", ToolResult("", "c")))


@pytest.mark.parametrize("fields", [{"audio": {"id": "a"}}, {"function_call": {"name": "f"}}, {"videos": ["x"]}])
def test_message_fields_that_would_change_the_answer_are_refused(fields):
    with pytest.raises(Unsupported) as caught:
        parse_chat({"messages": [{"role": "assistant", "content": "Hi", **fields}]})
    assert caught.value.field == f"messages.0.{next(iter(fields))}"


def test_responses_take_the_fields_of_chats():
    empty = {"type": "reasoning", "id": "rs_1", "summary": [], "content": None, "encrypted_content": "x"}
    fields = {"client_metadata": {"a": "b"}, "chat_template_kwargs": {"x": 1}, "min_tokens": 2}
    parsed = parse_response({"input": [empty, *ASK], **fields})
    assert (len(parsed.messages), parsed.template_kwargs, parsed.sampling.min_tokens) == (1, '{"x": 1}', 2)
    with pytest.raises(InvalidRequest, match=r"^n: this field is unknown"):
        parse_response({"input": "x", "n": 2})


LIST_ALL = "{% for m in messages %}CHECK[{{ m.role }} {{ m.content }}]{% endfor %}"


@pytest.mark.parametrize(
    ("check", "prompt"),
    [
        ("", "[system A][system B][user x][system C]"),
        ("{{ raise_exception('no') if m.role == 'system' and not loop.first }}", "[system A\n\nB\n\nC][user x]"),
        ("{% if m.role == 'system' and not loop.first %}{% continue %}{% endif %}", "[system A\n\nB\n\nC][user x]"),
        ("{{ raise_exception('no') if m.role == 'system' }}", "[user A\n\nB\n\nC\n\nx]"),
    ],
    ids=["any number", "rejects later ones", "drops later ones", "rejects all"],
)
def test_system_messages_are_merged_only_if_the_template_needs_it(check, prompt):
    codec = TextCodec(tokenizer_files(LIST_ALL.replace("CHECK", check)))
    turns = [
        {"role": "developer", "content": "B"},
        {"role": "user", "content": "x"},
        {"role": "system", "content": "C"},
    ]
    messages = parse_response({"instructions": "A", "input": turns}).messages
    assert codec.decode(encode(codec, RequestTexts(messages=messages), 1000).prompt) == prompt


async def test_errors_have_openai_codes_and_the_clients_field():
    async with scripted_cluster(Script("Hi.")) as served:
        for size in (CONTEXT_LENGTH, 40 * CONTEXT_LENGTH):  # the longer one is refused without being tokenized
            long = [{"role": "user", "content": "x" * size}]
            for path, field in (("/v1/chat/completions", "messages"), ("/v1/responses", "input")):
                error = await refusal(served, path, **{field: long})
                assert (error["code"], error["param"]) == ("context_length_exceeded", field)
                assert f"This model's maximum context length is {CONTEXT_LENGTH} tokens" in error["message"]
        assert (await refusal(served, bogus=1))["code"] == "unknown_parameter"
        assert (await refusal(served, seed="1"))["code"] == "invalid_type"
        assert (await refusal(served, messages=[{"role": "user"}]))["code"] == "missing_required_parameter"


async def test_unknown_message_fields_can_be_ignored():
    async with scripted_cluster(Script("Hi."), unknown_fields="warn") as served:
        assert (await chat(served, messages=[ASK[0] | {"bogus": 1}]))["content"] == "Hi."


FUNCTION = {"name": "f", "strict": True, "parameters": {"properties": {"a": {"type": "integer"}}}}
RICH_BODIES = {
    "/v1/chat/completions": {
        "messages": [
            {"role": "user", "content": [{"type": "text", "text": "x"}], "name": "n"},
            {"role": "assistant", "content": [THINKING], "reasoning_details": [{"text": "x"}], "refusal": None},
            {"role": "assistant", "tool_calls": [{"id": "c", "function": {"name": "f", "arguments": {"a": 1}}}]},
            {"role": "tool", "tool_call_id": "c", "content": "x", "name": "f"},
        ],
        "tools": [{"type": "function", "function": FUNCTION}],
        "thinking_token_budget": 1,
        "max_tokens": 2,
    },
    "/v1/responses": {
        "input": [
            {"type": "reasoning", "content": [{"text": "x"}], "summary": []},
            {"role": "assistant", "content": [{"type": "refusal", "refusal": "x"}]},
            {"type": "function_call", "call_id": "c", "name": "f", "arguments": "{}"},
        ],
        "text": {"format": {"type": "json_schema", "schema": {}}},
        "reasoning": {"effort": "low"},
        "max_output_tokens": 2,
    },
    "/v1/messages": {
        "system": [{"type": "text", "text": "x"}],
        "messages": [
            {"role": "assistant", "content": [THINKING, {"type": "tool_use", "id": "c", "name": "f", "input": {}}]},
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c", "content": "x"}]},
        ],
        "tools": [{"name": "f", "description": "x", "input_schema": {}, "input_examples": [{}]}],
        "tool_choice": {"type": "tool", "name": "f"},
        "thinking": {"type": "enabled", "budget_tokens": 1},
        "chat_template_kwargs": {},
        "max_tokens": 2,
    },
}


@pytest.mark.parametrize("path", RICH_BODIES)
async def test_no_json_value_in_a_chat_causes_an_internal_error(path):
    async with scripted_cluster(Script("Hi.")) as served:

        async def status(body):
            content = json.dumps(body | {"speculation": {"mode": "off"}})
            return (
                await served.http.post(path, content=content, headers={"content-type": "application/json"})
            ).status_code

        assert await status(RICH_BODIES[path]) == 200
        assert [body for body in variants(RICH_BODIES[path]) if await status(body) not in {200, 400}] == []
