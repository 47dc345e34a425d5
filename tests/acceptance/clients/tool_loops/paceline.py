"""Paceline's SDK, blocking and with asyncio."""

import asyncio

import tides
from paceline_client import AsyncClient, Client, Message, Tool

TOOLS = [Tool(**tool, strict=True) for tool in tides.DEFINITIONS]


def _loop(chat):
    messages, calls, thoughts = [Message("user", tides.QUESTION)], [], []
    for _ in range(3):
        message = chat(messages).message
        messages.append(message)
        thoughts.append(message.reasoning)
        for call in message.tool_calls:
            calls.append((call.name, call.parse_arguments(dict)))
            messages.append(call.result(tides.FUNCTIONS[call.name](**calls[-1][1])))
    tides.check(calls, message.content, thoughts)


def tool_loop():
    with Client() as client:
        _loop(lambda messages: client.chat(messages, tools=TOOLS))


def tool_loop_streamed():
    async def chat(messages):
        async with AsyncClient() as client, client.chat_stream(messages, tools=TOOLS) as stream:
            reasoning = "".join([chunk.reasoning async for chunk in stream])
            response = await stream.response()
        assert reasoning == response.message.reasoning
        return response

    _loop(lambda messages: asyncio.run(chat(messages)))
