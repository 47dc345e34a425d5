"""The types of chats: messages, tools and parsed responses."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

from paceline_client._errors import OutputParseError
from paceline_client._schemas import parse_json_as
from paceline_client._types import Generation

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Tool:
    """A function that the model may call. Your program runs it."""

    name: str
    description: str = ""
    parameters: Mapping[str, Any] | type | None = None
    """The arguments, as a JSON schema or as a type that Pydantic can validate. None means that there are none."""
    strict: bool = False
    """Whether every call must match the schema. The request is refused if the schema cannot be enforced."""


@dataclass(frozen=True, slots=True)
class ToolCall:
    """A call that the model made."""

    id: str
    name: str
    arguments: str
    """A JSON object as the model wrote it. Unless the tool is strict, it may be malformed."""

    def parse_arguments(self, arguments_type: type[T]) -> T:
        """Return the arguments as a ``dict``, or as a type that Pydantic can validate. Raises ``OutputParseError``."""
        return parse_json_as(arguments_type, self.arguments, f"the arguments of {self.name}")

    def result(self, content: str, *, images: Sequence[bytes] = ()) -> Message:
        """Return the message that reports this call's result to the model."""
        return Message("tool", content, tool_call_id=self.id, images=tuple(images))


@dataclass(frozen=True, slots=True)
class Message:
    """One message of a conversation."""

    role: str
    """system, developer, user, assistant or tool."""
    content: str = ""
    reasoning: str = field(default="", kw_only=True)
    tool_calls: tuple[ToolCall, ...] = field(default=(), kw_only=True)
    tool_call_id: str = field(default="", kw_only=True)
    """For the role tool: the call whose result this is."""
    name: str = field(default="", kw_only=True)
    images: Sequence[bytes] = field(default=(), kw_only=True, repr=False)
    """The contents of PNG, JPEG, WebP, GIF, AVIF, BMP or TIFF files, which the model sees before the text."""


@dataclass(frozen=True, slots=True)
class ChatResponse(Generic[T]):
    """A complete chat response."""

    message: Message
    """The assistant's message, to be appended to the history. It has only complete tool calls."""
    generation: Generation
    """The unparsed text, the tokens, the finish reason, usage and metrics."""
    truncated_tool_call: ToolCall | None = None
    """A last call whose arguments were cut short, for example by ``max_tokens``."""
    response_type: type[T] | None = None

    @property
    def trace_id(self) -> str:
        """See ``Started.trace_id``."""
        return self.generation.trace_id

    @property
    def parsed(self) -> T:
        """The content as the request's ``response_type``.

        Raises:
            OutputParseError: There is no such content, because the output was cut short or is a tool call.
        """
        if self.response_type is None:
            raise OutputParseError("the request had no response_type")
        if self.message.tool_calls:
            raise OutputParseError("the model called a tool instead of answering; see message.tool_calls")
        subject = f"the content (finish reason: {self.generation.finish.reason.value})"
        return parse_json_as(self.response_type, self.message.content, subject)
