"""Merges system messages for chat templates that allow only one, or none."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache

from paceline.text.tools.prompts import Message, message_text

_SEPARATOR = "\n\n"


class SystemMessages:
    """Adapts conversations to one template, which is probed once for each arrangement of system messages.

    Args:
        render: Renders messages, or returns an empty string if the template rejects them.
    """

    def __init__(self, render: Callable[[Sequence[Message]], str]) -> None:
        self._render = render
        self._renders_all = cache(self._probe)

    def merge(self, messages: Sequence[Message]) -> Sequence[Message]:
        """Return the messages unchanged if the template renders them all.

        Otherwise the system messages become one at the start, or a prefix of the first user message.
        """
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
        """Return whether every system message of a conversation with these roles appears in the prompt."""
        messages = [{"role": role, "content": f"probe{index}"} for index, role in enumerate(roles)]
        text = self._render(messages)
        return all(message["content"] in text for message in messages if message["role"] == "system")
