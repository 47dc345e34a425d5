"""Decides whether a chat's prompt begins a new turn or continues its last message."""

from collections.abc import Mapping, Sequence
from typing import Any

from paceline.common.types.errors import InvalidRequest
from paceline.common.types.requests import ChatEnding, MessageBody
from paceline.router.chat.messages import PREFILL_FIELDS, Messages
from paceline.router.request_warnings import Warnings


def parse_ending(
    given: Sequence[Mapping[str, Any]],
    messages: Messages,
    warnings: Warnings,
    *,
    continue_final_message: bool | None,
    add_generation_prompt: bool | None,
) -> ChatEnding | None:
    """``messages`` are the ``given`` ones, parsed. Raises InvalidRequest."""
    role, content = messages[-1]
    field = f"messages.{len(messages) - 1}"
    has_calls = isinstance(content, MessageBody) and bool(content.calls)
    if not (continue_final_message or any(map(given[-1].get, PREFILL_FIELDS))):
        if add_generation_prompt is False:
            return "closed"
        if role == "assistant" and not has_calls:
            message = "The answer is a new message. To continue this one, set continue_final_message."
            warnings.add("closed_turn", field, message)
        return None
    if add_generation_prompt:
        problem = "a new turn cannot begin while the last message is continued"
        raise InvalidRequest("add_generation_prompt", problem=problem, hint="set it to false")
    if role != "assistant":
        problem = "only an assistant's message can be continued"
        raise InvalidRequest(f"{field}.role", problem=problem, hint="end with one, or do not ask to continue")
    if has_calls:
        problem = "a message with tool calls cannot be continued"
        raise InvalidRequest(field, problem=problem, hint="send the results of its calls")
    return "continued"
