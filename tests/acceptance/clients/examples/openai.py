"""OpenAI's own package."""

import json
import os
from typing import Literal

from openai import OpenAI, pydantic_function_tool
from openai.types.chat import ChatCompletionMessage
from pydantic import BaseModel

client = OpenAI()
MODEL = os.environ["MODEL"]
ASKED = [{"role": "user", "content": "What's the weather like in Paris?"}]


class GetWeather(BaseModel):
    """Current weather in a city."""

    city: Literal["Paris", "Bogotá"]
    unit: Literal["celsius", "fahrenheit"]


TOOLS = [pydantic_function_tool(GetWeather)]


def lists_models() -> None:
    assert MODEL in [model.id for model in client.models.list()]


def chats() -> None:
    answer = client.chat.completions.create(model=MODEL, messages=ASKED, max_tokens=20)
    assert answer.choices[0].message.content


def streams() -> None:
    stream = client.chat.completions.create(
        model=MODEL, messages=ASKED, max_tokens=20, stream=True, stream_options={"include_usage": True}
    )
    *chunks, last = stream
    assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks)
    assert last.usage.completion_tokens


def completes_with_logprobs() -> None:
    (choice,) = client.completions.create(model=MODEL, prompt="One, two,", max_tokens=5, logprobs=2).choices
    assert len(choice.logprobs.token_logprobs) == len(choice.logprobs.tokens)


def calls_a_tool() -> ChatCompletionMessage:
    answer = client.chat.completions.create(model=MODEL, messages=ASKED, tools=TOOLS, tool_choice="required")
    assert answer.choices[0].finish_reason == "tool_calls"
    for call in answer.choices[0].message.tool_calls:
        GetWeather.model_validate_json(call.function.arguments)
    return answer.choices[0].message


def may_call_a_tool() -> None:
    answer = client.chat.completions.create(model=MODEL, messages=ASKED, tools=TOOLS, max_tokens=60)
    message = answer.choices[0].message
    assert message.content or message.tool_calls


def streams_a_call() -> None:
    named = {"type": "function", "function": {"name": "GetWeather"}}
    with client.chat.completions.stream(model=MODEL, messages=ASKED, tools=TOOLS, tool_choice=named) as stream:
        events = [event.type for event in stream]
        (call,) = stream.get_final_completion().choices[0].message.tool_calls
    assert "tool_calls.function.arguments.done" in events
    assert isinstance(call.function.parsed_arguments, GetWeather)


def answers_after_a_result() -> None:
    called = calls_a_tool()
    results = [{"role": "tool", "tool_call_id": call.id, "content": "14 degrees"} for call in called.tool_calls]
    answer = client.chat.completions.create(
        model=MODEL, messages=[*ASKED, called, *results], tools=TOOLS, tool_choice="none", max_tokens=20
    )
    assert answer.choices[0].message.content


def parses_an_answer() -> None:
    answer = client.chat.completions.parse(model=MODEL, messages=ASKED, response_format=GetWeather)
    assert isinstance(answer.choices[0].message.parsed, GetWeather)


def responds() -> None:
    response = client.responses.create(model=MODEL, instructions="Be brief.", input="Hello!", max_output_tokens=20)
    assert response.output_text


def streams_a_response() -> None:
    with client.responses.stream(model=MODEL, input="Say hello in a word.") as stream:
        text = "".join(event.delta for event in stream if event.type == "response.output_text.delta")
        assert text == stream.get_final_response().output_text != ""


def responds_with_a_call() -> None:
    tool = {"type": "function", "name": "get_weather", "parameters": GetWeather.model_json_schema()}
    response = client.responses.create(model=MODEL, input=ASKED, tools=[tool], tool_choice="required")
    calls = [item for item in response.output if item.type == "function_call"]
    assert all(json.loads(call.arguments)["city"] for call in calls)
    results = [{"type": "function_call_output", "call_id": call.call_id, "output": "14 degrees"} for call in calls]
    after = client.responses.create(model=MODEL, input=[*ASKED, *response.output, *results], max_output_tokens=20)
    assert after.output_text


def parses_a_response() -> None:
    response = client.responses.parse(model=MODEL, input=ASKED, text_format=GetWeather)
    assert isinstance(response.output_parsed, GetWeather)
