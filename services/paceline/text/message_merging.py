"""Merges system messages for chat templates that allow only one or none, and user messages if roles must alternate."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from itertools import groupby, pairwise

from paceline.text.tools.prompts import Message, message_text

_SEPARATOR = "\n\n"


class MessageMerger:
    """Adapts conversations to one template, which is probed once for each arrangement of roles.

    Args:
        render: Renders messages, or returns an empty string if the template rejects them.
    """

    def __init__(self, render: Callable[[Sequence[Message]], str]) -> None:
        self._render = render
        self._renders_all = cache(self._probe)

    def merge(self, messages: Sequence[Message]) -> Sequence[Message]:
        """Return the messages unchanged if the template renders them all."""
        return self._merge_user_messages(self._merge_system_messages(messages))

    def _merge_user_messages(self, messages: Sequence[Message]) -> Sequence[Message]:
        is_repeated = any(first["role"] == second["role"] == "user" for first, second in pairwise(messages))
        if not is_repeated or self._renders_all("user", "user"):
            return messages
        merged: list[Message] = []
        for role, group in groupby(messages, key=lambda message: message["role"]):
            run = list(group)
            if role == "user" and len(run) > 1:
                run = [{**run[0], "content": _SEPARATOR.join(filter(None, map(message_text, run)))}]
            merged += run
        return merged

    def _merge_system_messages(self, messages: Sequence[Message]) -> Sequence[Message]:
        """They become one at the start, or else a prefix of the first user message."""
        positions = [index for index, message in enumerate(messages) if message["role"] == "system"]
        if not positions:
            return messages
        num_leading = sum(index == position for index, position in enumerate(positions))
        late = ("user", "assistant", "system") if num_leading < len(positions) else ()
        if self._renders_all(*("system",) * min(num_leading, 2), *late, "user"):
            return messages
        text = _SEPARATOR.join(filter(None, (message_text(messages[index]) for index in positions)))
        others = [message for message in messages if message["role"] != "system"]
        if self._renders_all("system", "user"):
            return [{"role": "system", "content": text}, *others]
        if not others or others[0]["role"] != "user":
            return [{"role": "user", "content": text}, *others]
        return [{**others[0], "content": _SEPARATOR.join(filter(None, (text, message_text(others[0]))))}, *others[1:]]

    def _probe(self, *roles: str) -> bool:
        """Return whether a conversation with these roles is accepted, with every system message in the prompt."""
        messages = [{"role": role, "content": f"probe{index}"} for index, role in enumerate(roles)]
        text = self._render(messages)
        return bool(text) and all(message["content"] in text for message in messages if message["role"] == "system")
