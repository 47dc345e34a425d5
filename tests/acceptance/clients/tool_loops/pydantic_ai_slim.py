"""Pydantic AI, over chat completions, the Responses API and the Messages API."""

import os

import tides
from pydantic_ai import Agent
from pydantic_ai.messages import ThinkingPart, ToolCallPart
from pydantic_ai.models.anthropic import AnthropicModel
from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel


async def _drain(_context, events):
    async for _ in events:
        pass


def _loop(**options):
    for model in (OpenAIChatModel, OpenAIResponsesModel, AnthropicModel):
        agent = Agent(model(os.environ["MODEL"]), instructions="Be brief.", tools=[*tides.FUNCTIONS.values()])
        run = agent.run_sync(tides.QUESTION, **options)
        parts = [part for message in run.all_messages() for part in message.parts]
        calls = [(part.tool_name, part.args_as_dict()) for part in parts if isinstance(part, ToolCallPart)]
        thinking = [part for part in parts if isinstance(part, ThinkingPart)]
        tides.check(calls, run.output, [part.content or part.provider_details["raw_content"][0] for part in thinking])


def tool_loop():
    _loop()


def tool_loop_streamed():
    _loop(event_stream_handler=_drain)
