"""LiteLLM, which names a server by the API it speaks."""

import json
import os

import litellm

MODEL = f"openai/{os.environ['MODEL']}"
ASKED = [{"role": "user", "content": "What's the weather like in San Francisco?"}]
TOOL = {
    "type": "function",
    "function": {
        "name": "get_current_weather",
        "description": "Get the current weather in a given location",
        "parameters": {
            "type": "object",
            "properties": {
                "location": {"type": "string", "enum": ["San Francisco", "Tokyo"]},
                "unit": {"type": "string", "enum": ["celsius", "fahrenheit"]},
            },
            "required": ["location"],
        },
    },
}


def chats() -> None:
    answer = litellm.completion(model=MODEL, messages=ASKED, max_tokens=20)
    assert answer.choices[0].message.content


def streams() -> None:
    chunks = litellm.completion(model=MODEL, messages=ASKED, max_tokens=20, stream=True)
    assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks)


def calls_a_tool() -> None:
    answer = litellm.completion(model=MODEL, messages=ASKED, tools=[TOOL], tool_choice="required")
    said = answer.choices[0].message
    assert json.loads(said.tool_calls[0].function.arguments)["location"]
    results = [{"role": "tool", "tool_call_id": call.id, "content": "72 degrees"} for call in said.tool_calls]
    after = litellm.completion(model=MODEL, messages=[*ASKED, said, *results], max_tokens=20)
    assert after.choices[0].message.content
