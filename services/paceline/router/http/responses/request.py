"""Parses Responses API requests, whose references to stored responses ``conversations`` has resolved."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal

from paceline.common.types.chat import ReasoningEffort
from paceline.router.http.fields import NeutralValues, drop_neutral_fields
from paceline.router.http.requests import CHAT_FIELDS, ParsedRequest
from paceline.router.http.responses.history import locate_items
from paceline.router.http.responses.items import add_input, drop_earlier_reasoning, tool_lists
from paceline.router.http.responses.tools import SUPPORTED_TYPES, ResponseTools
from paceline.router.http.translation import OUTPUT_FIELDS, Translation
from paceline.router.http.unknown_fields import FieldFilter
from paceline.router.http.validation import StrictBody, validate

NEUTRAL: NeutralValues = {
    "access_programs": (None,),
    "background": (None, False),
    "context_management": (None, []),
    "conversation": (None,),
    "enable_response_messages": (None, False),
    "image": (None,),
    "moderation": (None,),
    "previous_input_messages": (None, []),
    "previous_response": (None,),
    "prompt": (None,),
    "truncation": (None, "disabled"),
}
_RENAMED = {
    "messages": "input",
    "max_tokens": "max_output_tokens",
    "max_completion_tokens": "max_output_tokens",
    "response_format": "text.format",
    "response_format.json_schema": "text.format",
    "response_format.json_schema.schema": "text.format.schema",
    "reasoning_effort": "reasoning.effort",
    "verbosity": "text.verbosity",
}
_CHAT_ONLY = {"logprobs", "n", "prompt_logprobs", "return_token_ids"}  # a response has no place for their results
_FORMAT_FIELDS = {"type", "name", "description", "schema", "strict"}
_INCLUDE_LOGPROBS = "message.output_text.logprobs"  # the other values concern what a response here never has


class _StreamOptions(StrictBody):
    include_obfuscation: bool | None = None  # padding against traffic analysis is not implemented


class _Text(StrictBody):
    format: dict[str, Any] | None = None
    verbosity: str | None = None


class _Reasoning(StrictBody):
    effort: ReasoningEffort | None = None
    summary: str | None = None  # ignored: the whole reasoning is returned instead
    generate_summary: str | None = None
    context: Literal["auto", "current_turn", "all_turns"] | None = None
    mode: Literal["standard"] | None = None


class ResponseBody(StrictBody):
    """A request of the Responses API."""

    input: Any = None
    previous_response_id: str | None = None
    instructions: str | None = None
    max_output_tokens: int | None = None
    text: _Text | None = None
    tools: list[dict[str, Any]] | None = None
    tool_choice: Any = None
    include: list[str] | None = None
    top_logprobs: int | None = None
    reasoning: _Reasoning | None = None
    stream_options: _StreamOptions | None = None
    store: bool | None = None
    metadata: dict[str, Any] | None = None
    # The remaining fields cannot change the output, and are ignored.
    max_tool_calls: int | None = None  # applies to built-in tools, which the server would run
    background_options: Any = None


_OWN_FIELDS = ResponseBody.model_fields.keys() | NEUTRAL.keys()
CHAT_PASSTHROUGH = CHAT_FIELDS - _OWN_FIELDS - _RENAMED.keys() - _CHAT_ONLY
"""Fields that have the same name and meaning as in chat completions."""
FIELDS = _OWN_FIELDS | CHAT_PASSTHROUGH


def parse_response(
    body: Mapping[str, Any], field_filter: FieldFilter | None = None, history: Sequence[Mapping[str, Any]] = ()
) -> ParsedRequest:
    """Parse the body as a chat completion request. Errors name the fields that the client sent."""
    field_filter = field_filter or FieldFilter()
    rest = drop_neutral_fields(
        field_filter.known(body, FIELDS, misplaced=OUTPUT_FIELDS), NEUTRAL, field_filter.warnings
    )
    own = {name: value for name, value in rest.items() if name not in CHAT_PASSTHROUGH}
    parsed = validate(ResponseBody, field_filter.known_within(ResponseBody, own))
    chat = {name: value for name, value in rest.items() if name in CHAT_PASSTHROUGH}
    translation = Translation(_RENAMED, field_filter.warnings, SUPPORTED_TYPES)
    items = locate_items(parsed.input, history)
    tools = ResponseTools({"tools": parsed.tools or []} | tool_lists(items), translation.tools, field_filter)
    if parsed.instructions is not None:
        translation.add_message("instructions", role="system", content=parsed.instructions)
    add_input(translation, items, tools)
    chat["tool_choice"] = tools.to_chat_choice(parsed.tool_choice)
    chat["metadata"] = parsed.metadata
    chat["max_completion_tokens"] = parsed.max_output_tokens
    chat["response_format"] = _to_response_format(parsed.text.format if parsed.text else None, field_filter)
    chat["verbosity"] = parsed.text.verbosity if parsed.text else None
    reasoning = parsed.reasoning or _Reasoning()
    chat["reasoning_effort"] = reasoning.effort
    if reasoning.context == "current_turn":
        drop_earlier_reasoning(translation)
    elif reasoning.context == "all_turns":
        message = "The chat template decides which earlier reasoning the model sees."
        field_filter.warnings.add("ignored_option", "reasoning.context", message)
    if _INCLUDE_LOGPROBS in (parsed.include or ()):
        chat |= {"logprobs": True, "top_logprobs": parsed.top_logprobs}
    return replace(translation.parse(chat), namespaced_tools=tools.namespaced)


def _to_response_format(value: Mapping[str, Any] | None, field_filter: FieldFilter) -> dict[str, Any] | None:
    """Convert ``text.format`` to ``response_format``, which nests the schema's fields one level deeper."""
    if value is None:
        return None
    known = field_filter.known(value, _FORMAT_FIELDS, "text.format.", misplaced={"json_schema"})
    if known.get("type") != "json_schema":
        return known
    spec = {name: item for name, item in known.items() if name != "type" and item is not None}
    return {"type": "json_schema", "json_schema": spec}
