"""OpenAI's package, over chat completions and the Responses API."""

import json
import os

import tides
from openai import OpenAI

client = OpenAI()
MODEL = os.environ["MODEL"]
CHAT_TOOLS = [{"type": "function", "function": {**tool, "strict": True}} for tool in tides.DEFINITIONS]
RESPONSE_TOOLS = [{"type": "function", **tool, "strict": True} for tool in tides.DEFINITIONS]


def _chat_loop(create):
    messages, calls, thoughts = [{"role": "user", "content": tides.QUESTION, "name": "sailor"}], [], []
    for _ in range(3):
        message = create(model=MODEL, messages=messages, tools=CHAT_TOOLS).choices[0].message
        messages.append(message)
        thoughts.append(message.reasoning_content)
        for call in message.tool_calls or ():
            name, arguments = call.function.name, json.loads(call.function.arguments)
            calls.append((name, arguments))
            messages.append({"role": "tool", "tool_call_id": call.id, "content": tides.FUNCTIONS[name](**arguments)})
    tides.check(calls, message.content, thoughts)


def _streamed_chat(**request):
    with client.chat.completions.stream(**request) as stream:
        return stream.get_final_completion()


def chat_loop():
    _chat_loop(client.chat.completions.create)


def chat_loop_with_parse():
    _chat_loop(client.chat.completions.parse)


def chat_loop_streamed():
    _chat_loop(_streamed_chat)


def _responses_loop(create):
    items = [{"role": "developer", "content": "Use the tools."}, {"role": "user", "content": tides.QUESTION}]
    calls, thoughts = [], []
    for _ in range(3):
        response = create(model=MODEL, instructions="Be brief.", input=items, tools=RESPONSE_TOOLS)
        items += response.output
        thoughts += [item.content[0].text for item in response.output if item.type == "reasoning"]
        for call in (item for item in response.output if item.type == "function_call"):
            calls.append((call.name, json.loads(call.arguments)))
            output = tides.FUNCTIONS[call.name](**calls[-1][1])
            items.append({"type": "function_call_output", "call_id": call.call_id, "output": output})
    tides.check(calls, response.output_text, thoughts)


def _streamed_response(**request):
    with client.responses.stream(**request) as stream:
        return stream.get_final_response()


def responses_loop():
    _responses_loop(client.responses.create)


def responses_loop_streamed():
    _responses_loop(_streamed_response)
