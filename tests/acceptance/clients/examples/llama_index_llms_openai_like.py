"""LlamaIndex's model for servers that speak OpenAI's API."""

import os
from typing import Literal

from llama_index.core.llms import ChatMessage
from llama_index.core.tools import FunctionTool
from llama_index.llms.openai_like import OpenAILike
from pydantic import BaseModel

llm = OpenAILike(
    model=os.environ["MODEL"],
    api_base=os.environ["OPENAI_BASE_URL"],
    api_key=os.environ["OPENAI_API_KEY"],
    is_chat_model=True,
    is_function_calling_model=True,
)


class Song(BaseModel):
    """A song with name and artist."""

    name: Literal["Azurro", "Volare"]
    artist: Literal["Celentano", "Modugno"]


def chats() -> None:
    assert llm.chat([ChatMessage(role="user", content="Sing!")], max_tokens=20).message.content


def streams() -> None:
    assert "".join(chunk.delta for chunk in llm.stream_complete("Sing!", max_tokens=20))


def calls_a_function() -> None:
    def generate_song(name: Literal["Azurro", "Volare"], artist: Literal["Celentano", "Modugno"]) -> Song:
        """Generates a song with provided name and artist."""
        return Song(name=name, artist=artist)

    tool = FunctionTool.from_defaults(fn=generate_song)
    answer = llm.predict_and_call([tool], "Pick a random song for me", tool_required=True)
    assert answer.sources[0].raw_output.name


def structured_llm() -> None:
    assert isinstance(llm.as_structured_llm(Song).complete("Pick a random song for me").raw, Song)
