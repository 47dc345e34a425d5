"""The options of a chat request, and the parts into which its output is parsed."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from paceline.common.types.params import Grammar
from paceline.common.types.static_frozen import static_frozen_dataclass

ReasoningEffort = Literal["none", "minimal", "low", "medium", "high", "xhigh", "max"]
ReasoningFormat = Literal["separate", "raw", "hidden"]


@dataclass(frozen=True, slots=True)
class ToolOptions:
    """How a request's tools may be called."""

    required: bool = False  # the output must be a tool call
    parallel: bool = True  # the output may have several calls
    strict: frozenset[str] = frozenset()  # the tools whose arguments must match their schema
    first_index: int = 0  # position of the first tool in the client's list, for error messages
    input_grammars: Mapping[str, Grammar] = field(default_factory=dict, hash=False)  # of strict custom tools, by name


@dataclass(frozen=True, slots=True)
class ChatOptions:
    """Asks the router to parse the output into reasoning, content and tool calls. None leaves a value to the server."""

    tools: ToolOptions = ToolOptions()
    reasoning_effort: ReasoningEffort | None = None
    thinking_token_budget: int | None = None
    reasoning_format: ReasoningFormat | None = None


@static_frozen_dataclass(frozen=True, slots=True)
class ParsedText:
    text: str


@static_frozen_dataclass(frozen=True, slots=True)
class ParsedReasoning:
    text: str


@static_frozen_dataclass(frozen=True, slots=True)
class ParsedCall:
    """The start of the output's ``index``-th tool call."""

    index: int
    name: str
    call_id: str = ""


@static_frozen_dataclass(frozen=True, slots=True)
class ParsedArguments:
    """A fragment of a call's arguments, which may not be valid JSON."""

    index: int
    text: str


ToolDelta = ParsedText | ParsedCall | ParsedArguments
Delta = ParsedReasoning | ToolDelta


# gRPC errors have no codes for these causes, so the command line recognises them by these parts of their messages.
NO_TEMPLATE = "this model has no chat template"
CONTEXT_LIMIT = "maximum context length"
