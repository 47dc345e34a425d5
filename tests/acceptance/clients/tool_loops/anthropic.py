"""Anthropic's package."""

import os

import anthropic
import tides

client = anthropic.Anthropic()
REQUEST = {
    "model": os.environ["MODEL"],
    "system": "Be brief.",
    "thinking": {"type": "enabled", "budget_tokens": 1024},
    "tools": [
        {"name": tool["name"], "description": tool["description"], "input_schema": tool["parameters"]}
        for tool in tides.DEFINITIONS
    ],
}


def _loop(create):
    messages, calls, thoughts = [{"role": "user", "content": tides.QUESTION}], [], []
    for _ in range(3):
        message = create(messages=messages, max_tokens=2048, **REQUEST)
        counted = client.messages.count_tokens(messages=messages, **REQUEST).input_tokens
        assert counted == message.usage.input_tokens + message.usage.cache_read_input_tokens
        assert len(messages) == 1 or message.usage.cache_read_input_tokens
        messages.append({"role": "assistant", "content": message.content})
        thoughts += [block.thinking for block in message.content if block.type == "thinking"]
        if message.stop_reason == "tool_use":
            call = message.content[-1]
            calls.append((call.name, call.input))
            result = {
                "type": "tool_result",
                "tool_use_id": call.id,
                "content": tides.FUNCTIONS[call.name](**call.input),
            }
            messages.append({"role": "user", "content": [result]})
    tides.check(calls, message.content[-1].text, thoughts)


def _streamed(**request):
    with client.messages.stream(**request) as stream:
        return stream.get_final_message()


def tool_loop():
    _loop(client.messages.create)


def tool_loop_streamed():
    _loop(_streamed)


def error_has_its_type():
    try:
        client.messages.create(model="other", max_tokens=1, messages=[{"role": "user", "content": "Hi"}])
    except anthropic.NotFoundError as error:
        kind = error.body["error"]["type"]
    assert kind == "not_found_error"
