"""Anthropic's Messages API. `make clients` also runs the anthropic package against it."""

import json

import pytest
from paceline.common.config.router import RouterConfig
from paceline.router.tenants.auth import load_keys
from paceline.text.reasoning_grammar import CLOSING_SENTENCE

from tests.support.scripted_model import CONTEXT_LENGTH, TEMPLATE, Script, scripted_cluster, tokenizer_files
from tests.unit.router.chat.kit import ASK, CALL, PORT, THOUGHT, TIDE, events

BODY = {"model": "scripted", "max_tokens": 400, "temperature": 0, "messages": ASK}
TOOLS = [{"name": "tide", "input_schema": PORT, "cache_control": {"type": "ephemeral"}}]


def assemble(stream):
    assert (stream[0]["type"], stream[-1]["type"]) == ("message_start", "message_stop")
    message = stream[0]["message"]
    for event in stream:
        if event["type"] == "content_block_start":
            assert event["index"] == len(message["content"])
            message["content"].append(event["content_block"])
        elif event["type"] == "content_block_delta":
            ((name, text),) = ((name, text) for name, text in event["delta"].items() if name != "type")
            block = message["content"][event["index"]]
            block |= {"input": json.loads(text)} if name == "partial_json" else {name: block[name] + text}
        elif event["type"] == "message_delta":
            message |= event["delta"] | {"usage": event["usage"]}
    return message


async def create(served, **fields):
    """Return the message, after checking that the stream gives the same."""
    response = await served.http.post("/v1/messages", json=BODY | fields)
    assert response.status_code == 200, response.text
    assert response.headers["request-id"] in response.json()["id"]
    streamed = assemble(events(await served.http.post("/v1/messages", json=BODY | fields | {"stream": True})))

    def without_ids(message):
        usage = message["usage"]  # the second request finds the first one's prefix
        total = usage["input_tokens"] + usage["cache_read_input_tokens"]
        message = message | {"usage": usage | {"input_tokens": total, "cache_read_input_tokens": 0}}
        return message | {"id": "", "content": [block | {"id": ""} for block in message["content"]]}

    assert without_ids(streamed) == without_ids(response.json())
    return response.json()


async def test_a_tool_loop_with_thinking():
    script = Script(THOUGHT + "One moment.\n" + CALL)
    async with scripted_cluster(script) as served:
        first = await create(served, tools=TOOLS, system=[{"type": "text", "text": "Be brief."}])
        thinking, text, call = first["content"]
        assert (thinking["thinking"], text["text"], call["input"]) == ("Look it up.", "One moment.", {"port": "Cork"})
        assert first["stop_reason"] == "tool_use"
        assert "<|im_start|>system\nBe brief." in script.prompts[-1]

        script.say = "Noon. Anything else?"
        result = {"type": "tool_result", "tool_use_id": call["id"], "content": "no data", "is_error": True}
        history = [*ASK, {"role": "assistant", "content": first["content"]}]
        history += [{"role": "user", "content": [result, {"type": "text", "text": "Guess."}]}]
        last = await create(served, tools=TOOLS, messages=history, stop_sequences=[" Any"])
        assert (last["content"], last["stop_sequence"]) == ([{"type": "text", "text": "Noon."}], " Any")
        assert script.prompts[-1].endswith(
            f"{THOUGHT}One moment.<tool_call>{TIDE}</tool_call><|im_end|>\n"
            "<|im_start|>tool\nError: no data<|im_end|>\n<|im_start|>user\nGuess.<|im_end|>\n"
        )
        count = await served.http.post("/v1/messages/count_tokens", json={"messages": history, "tools": TOOLS})
        assert count.json() == {
            "input_tokens": last["usage"]["input_tokens"] + last["usage"]["cache_read_input_tokens"]
        }


async def test_thinking_tool_choice_and_output_format():
    async with scripted_cluster(Script(THOUGHT + "Noon.")) as served:
        limited = await create(served, thinking={"type": "enabled", "budget_tokens": 5})
        assert limited["content"][0]["thinking"] == "Look" + CLOSING_SENTENCE
        assert limited["usage"]["output_tokens_details"] == {"thinking_tokens": 5}
        assert (await create(served, thinking={"type": "disabled"}))["content"] == [{"type": "text", "text": "Noon."}]
        forced = await create(served, tools=TOOLS, tool_choice={"type": "tool", "name": "tide"})
        assert [block["type"] for block in forced["content"]] == ["thinking", "tool_use"]
        typed = await create(served, output_config={"format": {"type": "json_schema", "schema": PORT}})
        assert "port" in json.loads(typed["content"][-1]["text"])
        assert (await create(served, max_tokens=3))["stop_reason"] == "max_tokens"


@pytest.mark.parametrize("display", ["omitted", "summarized", "updates", "titles"])
async def test_reasoning_reaches_the_next_turn_however_it_is_displayed(display):
    script = Script(THOUGHT + "Noon.")
    async with scripted_cluster(script) as served:
        content = (await create(served, thinking={"type": "adaptive", "display": display, "block_binding": {}}))[
            "content"
        ]
        assert content[0]["thinking"] == ("" if display == "omitted" else "Look it up.")
        history = [*ASK, {"role": "assistant", "content": content}, *ASK]
        await create(served, messages=history, max_tokens=1)
        assert THOUGHT in script.prompts[-1]
        content[0]["signature"] += "!"
        damaged = await served.http.post("/v1/messages/count_tokens", json={"messages": history})
        assert ("messages.1.content.0.signature" in damaged.text) == (display == "omitted")


async def test_every_effort_reaches_the_template():
    script = Script("Hi.")
    async with scripted_cluster(script, tokenizer_files("Effort: {{ reasoning_effort }}." + TEMPLATE)) as served:
        for effort in ("low", "high", "max"):
            await create(served, output_config={"effort": effort})
            assert script.prompts[-1].startswith(f"Effort: {effort}.")


async def test_a_full_context_is_not_reported_as_max_tokens():
    async with scripted_cluster(Script("It is at noon.")) as served:
        messages = [{"role": "user", "content": "x"}]
        count = await served.http.post("/v1/messages/count_tokens", json={"messages": messages})
        messages[0]["content"] += "x" * (CONTEXT_LENGTH - count.json()["input_tokens"] - 2)
        for limit, reason in ((1, "max_tokens"), (9, "model_context_window_exceeded")):
            message = await create(served, messages=messages, max_tokens=limit, speculation={"mode": "off"})
            assert message["stop_reason"] == reason


async def test_the_arguments_of_eager_tools_stream_and_calls_keep_their_order():
    tools = [{"name": "tide", "eager_input_streaming": True}, {"name": "wind"}]
    script = Script(CALL + CALL.replace("tide", "wind") + CALL)
    async with scripted_cluster(script, stream_merge_ms=0, credit=1) as served:  # a chunk for each round
        stream = events(await served.http.post("/v1/messages", json=BODY | {"tools": tools, "stream": True}))
    assert [event["content_block"]["name"] for event in stream if "content_block" in event] == ["tide", "wind", "tide"]
    for index in range(3):
        pieces = [e["delta"]["partial_json"] for e in stream if e.get("index") == index and "delta" in e]
        assert ("".join(pieces), len(pieces) > 1) == ('{"port": "Cork"}', index == 0)
    assert stream[-2]["delta"]["stop_reason"] == "tool_use"


async def test_malformed_arguments_become_text():
    async with scripted_cluster(Script(CALL.replace('"Cork"', "Cork"))) as served:
        message = await create(served, tools=TOOLS)
        assert message["content"] == [{"type": "text", "text": 'tide({"port": Cork})'}]
        assert message["stop_reason"] == "end_turn"


REFUSED = [
    ({"max_tokens": None}, "max_tokens"),
    ({"stop_sequences": [""]}, "stop_sequences"),
    ({"system": 5}, "system"),
    ({"messages": [{"role": "tool", "content": "x"}]}, "messages.0.role"),
    ({"messages": [{"role": "user", "content": [{"type": "image"}]}]}, "messages.0.content.0.type"),
    ({"messages": [{"role": "user", "content": [{"type": "tool_result"}]}]}, "messages.0.content.0"),
    ({"messages": [{"role": "user", "content": "x" * 40_000}]}, "messages"),
    ({"tools": [{"type": "bash_20250124", "name": "bash"}], "tool_choice": {"type": "any"}}, "tools.0.type"),
    (
        {"tools": [{"name": "f", "strict": True, "input_schema": {"not": {}, "propertyNames": {}}}]},
        "tools.0.input_schema",
    ),
    ({"tools": TOOLS, "tool_choice": {"type": "tool"}}, "tool_choice.name"),
    ({"thinking": {"type": "enabled"}}, "thinking.budget_tokens"),
    ({"compaction": {}}, "compaction"),
]


async def test_errors_have_anthropics_format_and_fields():
    async with scripted_cluster(Script("Hi.")) as served:
        for fields, field in REFUSED:
            response = await served.http.post("/v1/messages", json=BODY | fields)
            body = response.json()
            assert (response.status_code, body["type"], body["error"]["type"]) == (
                400,
                "error",
                "invalid_request_error",
            )
            assert body["error"]["message"].startswith(f"{field}: ")
        for path in ("/v1/messages", "/v1/messages/count_tokens"):
            response = await served.http.post(path, json=BODY | {"model": "other"})
            assert (response.status_code, response.json()["error"]["type"]) == (404, "not_found_error")


@pytest.mark.parametrize("path", ["/v1/messages", "/v1/messages/count_tokens"])
async def test_the_key_may_be_in_x_api_key(path, tmp_path):
    (tmp_path / "keys.yaml").write_text("sk-0123456789abcdef: north\n")
    keys = load_keys(RouterConfig(api_keys_file=str(tmp_path / "keys.yaml")))
    async with scripted_cluster(Script("Hi."), keys=keys) as served:
        assert (await served.http.post(path, json=BODY, headers={"x-api-key": "sk-0123456789abcdef"})).is_success
        for headers in ({}, {"x-api-key": "sk-wrong"}):
            response = await served.http.post(path, json=BODY, headers=headers)
            assert (response.status_code, response.json()["error"]["type"]) == (401, "authentication_error")


async def test_cached_tokens_are_reported_apart_from_the_input_also_at_the_start_of_a_stream():
    body = BODY | {"system": "Be brief. " * 110}
    async with scripted_cluster(Script("Hi.")) as served:
        total = (await served.http.post("/v1/messages/count_tokens", json=body)).json()["input_tokens"]
        first, second = [(await served.http.post("/v1/messages", json=body)).json()["usage"] for _ in range(2)]
        stream = events(await served.http.post("/v1/messages", json=body | {"stream": True}))
    assert (first["input_tokens"], first["cache_read_input_tokens"]) == (total, 0)
    cached = (total - 1) // 16 * 16
    for usage in (second, stream[0]["message"]["usage"], stream[-2]["usage"]):
        assert (usage["input_tokens"], usage["cache_read_input_tokens"]) == (total - cached, cached)
        assert usage["cache_creation_input_tokens"] == 0
