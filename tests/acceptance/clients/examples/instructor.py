"""Instructor in its default mode."""

import os
from typing import Annotated, Literal

import instructor
from openai import OpenAI
from pydantic import BaseModel, Field

client = instructor.from_openai(OpenAI())
ASKED = [{"role": "user", "content": "John is 25 years old."}]


class User(BaseModel):
    name: Annotated[str, Field(max_length=12)]
    age: Annotated[int, Field(ge=0, le=120)]
    role: Literal["guest", "admin"]


def extracts_a_model() -> None:
    made = client.chat.completions.create(model=os.environ["MODEL"], response_model=User, messages=ASKED)
    assert isinstance(made, User)


def streams_a_partial() -> None:
    *_, last = client.chat.completions.create_partial(model=os.environ["MODEL"], response_model=User, messages=ASKED)
    assert last.role in {"guest", "admin"}
