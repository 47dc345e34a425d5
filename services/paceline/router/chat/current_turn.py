"""Finds the part of a conversation that the model has yet to answer."""

from collections.abc import Sequence
from itertools import groupby
from typing import NamedTuple

from paceline.common.types.requests import Content, MessageBody


class CurrentTurn(NamedTuple):
    """The messages since the assistant's last answer. The fields are indices into the conversation."""

    start: int
    first_call: int  # its first message with tool calls, or 0 if it has none
    last_call: int  # likewise its last; the model has already seen the messages before it

    @classmethod
    def of(cls, messages: Sequence[tuple[str, Content]]) -> CurrentTurn:
        """An answer is a run of assistant messages with text and no calls. A greeting or a prefill is none."""
        start = end = 0
        has_question = False
        for role, group in groupby(messages, key=lambda message: message[0]):
            run = [content for _, content in group]
            end += len(run)
            has_question |= role in ("user", "tool")
            is_reply = role == "assistant" and has_question and end < len(messages)
            if is_reply and any(map(_has_text, run)) and not any(map(_has_calls, run)):
                start = end
        calls = [index for index in range(start, len(messages)) if _has_calls(messages[index][1])] or [0]
        return cls(start, calls[0], calls[-1])


def _has_calls(content: Content) -> bool:
    return isinstance(content, MessageBody) and bool(content.calls)


def _has_text(content: Content) -> bool:
    text = content if isinstance(content, str | tuple) else content.text
    return bool((text if isinstance(text, str) else "".join(text)).strip())
