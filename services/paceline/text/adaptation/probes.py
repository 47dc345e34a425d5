"""Finds out which messages a template drops.

Searching a prompt for the client's text is unreliable, since templates trim and escape it and it may occur twice. A
probe is a conversation of the same shape, in which each piece of text is a unique marker.
"""

import json
import re
from collections.abc import Mapping
from typing import Any

from paceline.text.messages import REASONING, Conversation, Message, calls_of, text_parts
from paceline.text.tools.prompts import parse_arguments

_MARKER = re.compile(r"qz\d+zq")
_LEAK = "qzleakzq"  # in a field that reaches the prompt only if the template prints a list of parts as data
_KEY = "probed"
_GARBLED_ARGUMENTS = (f"{{'{_KEY}': 'qz", f'{{\\"{_KEY}\\": \\"qz')  # a Python repr, and JSON encoded twice
TOOL_NAME = "probe_tool"
TOOL = {
    "type": "function",
    "function": {
        "name": TOOL_NAME,
        "description": "x",
        "parameters": {
            "type": "object",
            "properties": {_KEY: {"type": "string", "description": "x"}},
            "required": [_KEY],
        },
    },
}


class Probe:
    """A copy of a conversation with markers for text. Reasoning has none, because templates drop it by design."""

    def __init__(self, messages: Conversation) -> None:
        self._indices: dict[str, int] = {}  # of the message that holds each marker
        self.messages = [self._mark(message, index) for index, message in enumerate(messages)]

    def first_lost(self, prompt: str) -> int | None:
        """Return the index of the first message with text that is missing from the prompt."""
        found = set(_MARKER.findall(prompt.lower()))
        return next((index for marker, index in self._indices.items() if marker not in found), None)

    def is_whole(self, prompt: str) -> bool:
        is_garbled = any(sign in prompt for sign in (_LEAK, *_GARBLED_ARGUMENTS))
        return not is_garbled and self.first_lost(prompt) is None

    def _mark(self, message: Message, index: int) -> Message:
        marked, content = dict(message), message.get("content")
        if isinstance(content, str):
            marked["content"] = self._marker(content, index)
        elif content:
            marked["content"] = [{**part, "text": self._marker(part["text"], index), _LEAK: 1} for part in content]
        if message.get(REASONING):
            marked[REASONING] = "x"
        if calls := calls_of(message):
            marked["tool_calls"] = [self._mark_call(call, index) for call in calls]
        return marked

    def _mark_call(self, call: Mapping[str, Any], index: int) -> Mapping[str, Any]:
        value = parse_arguments(call)
        if isinstance(value, dict):
            arguments = json.dumps({_KEY: self._marker("x", index)} if value else {})
        elif isinstance(value, str):
            arguments = self._marker("x", index)
        else:
            arguments = json.dumps([self._marker("x", index)])
        return {**call, "function": {"name": self._marker("x", index), "arguments": arguments}}

    def _marker(self, text: str, index: int) -> str:
        if not text or text.isspace():
            return text[:1]
        marker = f"qz{len(self._indices)}zq"
        self._indices[marker] = index
        return marker


def sample(outline: str) -> Conversation:
    """Build a conversation from an outline such as ``system+parts user call+text tool``.

    Each word is a role, or ``call`` for an assistant's call. It may be followed by ``+parts``, ``+empty``,
    ``+reasoning``, and for a call by ``+text``, another ``+call``, or the arguments ``+malformed`` or ``+list``.
    """
    messages: list[Message] = []
    pending: list[str] = []
    for index, word in enumerate(outline.split()):
        role, *traits = word.split("+")
        is_empty = "empty" in traits or (role == "call" and "text" not in traits)
        content = text_parts("xyz") if "parts" in traits else "" if is_empty else "x"
        message: dict[str, Any] = {"role": role, "content": content, REASONING: "x" if "reasoning" in traits else None}
        if role == "call":
            pending = [f"call_id_{index}_{number}" for number in range(1 + traits.count("call"))]
            arguments = "{" if "malformed" in traits else "[1]" if "list" in traits else '{"x": 1}'
            function = {"name": "x", "arguments": arguments}
            message |= {"role": "assistant", "tool_calls": [{"id": item, "function": function} for item in pending]}
        elif role == "tool":
            message["tool_call_id"] = pending.pop(0) if pending else "unknown"
        messages.append(message)
    return messages
