"""OpenAI's agents, over the responses API as they come, and over chats."""

import os
from typing import Literal

from agents import (
    Agent,
    Model,
    ModelSettings,
    OpenAIChatCompletionsModel,
    OpenAIResponsesModel,
    Runner,
    function_tool,
    set_tracing_disabled,
)
from openai import AsyncOpenAI
from real_model import require_real_model

set_tracing_disabled(disabled=True)  # traces would go to OpenAI


def function_tool_over_responses() -> None:
    require_real_model()
    _ask(OpenAIResponsesModel(model=os.environ["MODEL"], openai_client=AsyncOpenAI()))


def function_tool_over_chats() -> None:
    _ask(OpenAIChatCompletionsModel(model=os.environ["MODEL"], openai_client=AsyncOpenAI()))


def _ask(model: Model) -> None:
    asked = []

    @function_tool
    def get_weather(city: Literal["Tokyo", "Oslo"]) -> str:
        """The weather in a city."""
        asked.append(city)
        return f"The weather in {city} is sunny."

    # When it samples, the demo model often repeats its call until the agent's turn limit, even without speculation.
    settings = ModelSettings(tool_choice="required", temperature=0)
    agent = Agent("Assistant", instructions="Be brief.", tools=[get_weather], model=model, model_settings=settings)
    assert Runner.run_sync(agent, "What's the weather in Tokyo?").final_output
    assert asked
