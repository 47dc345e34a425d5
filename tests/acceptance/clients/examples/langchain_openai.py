"""LangChain's chat model, on its own and with what it builds from it."""

import os
from typing import Literal

from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from pydantic import BaseModel, Field

llm = ChatOpenAI(model=os.environ["MODEL"], temperature=0)


class Joke(BaseModel):
    """Joke to tell user."""

    setup: str = Field(description="The setup of the joke", max_length=40)
    rating: Literal[1, 2, 3] = Field(description="How funny the joke is")


@tool
def multiply(a: Literal[1, 2, 3], b: Literal[1, 2, 3]) -> int:
    """Multiply a and b."""
    return a * b


def invokes() -> None:
    assert llm.bind(max_tokens=20).invoke("Hello, how are you?").content


def streams() -> None:
    assert "".join(chunk.content for chunk in llm.bind(max_tokens=20).stream("Hello, how are you?"))


def bind_tools() -> None:
    answer = llm.bind_tools([multiply], tool_choice="any").invoke("What is 2 times 3?")
    assert [multiply.invoke(call).content for call in answer.tool_calls]


def with_structured_output() -> None:
    assert isinstance(llm.with_structured_output(Joke).invoke("Tell me a joke about cats"), Joke)


def with_structured_output_by_a_call() -> None:
    made = llm.with_structured_output(Joke, method="function_calling").invoke("Tell me a joke about cats")
    assert isinstance(made, Joke)
