"""Pydantic AI."""

import os
from typing import Literal

from pydantic import BaseModel
from pydantic_ai import Agent, ModelSettings
from pydantic_ai.models.openai import OpenAIChatModel
from real_model import require_real_model

model = OpenAIChatModel(os.environ["MODEL"], settings=ModelSettings(max_tokens=200))


class CityLocation(BaseModel):
    city: Literal["London", "Paris"]
    country: Literal["UK", "France"]


def answers() -> None:
    assert Agent(model, instructions="Be concise.").run_sync("Where does 'hello world' come from?").output


def output_type() -> None:
    run = Agent(model, output_type=CityLocation).run_sync("Where were the olympics held in 2012?")
    assert isinstance(run.output, CityLocation)


def tool() -> None:
    require_real_model()
    agent = Agent(model, output_type=CityLocation)
    rolled = []

    @agent.tool_plain
    def roll_dice(sides: Literal[6, 20]) -> str:
        """Roll a die and return the result."""
        rolled.append(sides)
        return "4"

    assert isinstance(agent.run_sync("My guess is 4").output, CityLocation)
    assert set(rolled) <= {6, 20}
