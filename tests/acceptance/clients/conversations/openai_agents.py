"""OpenAI's Agents SDK, which uses the Responses API by default."""

import asyncio
import os

import tides
from agents import Agent, Runner, function_tool, set_tracing_disabled

set_tracing_disabled(disabled=True)  # traces would go to OpenAI


async def _converse(*, streamed=False, by_id=False):
    agent = Agent("Assistant", instructions="Be brief.", tools=[function_tool(tides.tide)], model=os.environ["MODEL"])
    history, previous = [], None
    for question, answer in tides.CONVERSATION:
        given = [*history, {"role": "user", "content": question}]
        if streamed:
            result = Runner.run_streamed(agent, given, previous_response_id=previous)
            async for _ in result.stream_events():
                pass
        else:
            result = await Runner.run(agent, given, previous_response_id=previous)
        assert result.final_output == answer, result.final_output
        history, previous = ([], result.last_response_id) if by_id else (result.to_input_list(), None)


_loop = asyncio.new_event_loop()  # the SDK keeps its connections


def three_turns():
    _loop.run_until_complete(_converse())


def three_turns_streamed():
    _loop.run_until_complete(_converse(streamed=True))


def three_turns_by_response_id():
    _loop.run_until_complete(_converse(by_id=True))
