"""Messages in the form of the GenAI conventions, which Jaeger's GenAI tab reads: a role, and parts."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import groupby

from paceline.types.requests import Content, Text, ToolCalls, ToolResult

MAX_PARTS = 16
MAX_MESSAGE_CHARS = 2048  # of all parts, six bytes each at worst: a store may refuse a span for a value's length


def messages(chat: Sequence[tuple[str, Content]], cut: Counter[str], **more: str) -> str:
    """The last parts of a chat as JSON, each with its share of the characters. What is left out is added to ``cut``."""
    last = chat[-MAX_PARTS:]
    parts = [(number, *part) for number, (_, said) in enumerate(last) for part in _parts(said)]
    cut["parts"] += len(chat) - len(last) + max(0, len(parts) - MAX_PARTS)
    parts = parts[-MAX_PARTS:]
    room = MAX_MESSAGE_CHARS // max(1, len(parts))
    cut["characters"] += sum(max(0, len(text) - room) for *_, text in parts)
    told = [
        {"role": last[number][0], "parts": [{**part, key: text[:room]} for _, part, key, text in its], **more}
        for number, its in groupby(parts, key=lambda part: part[0])
    ]
    return json.dumps(told, ensure_ascii=False).encode(errors="replace").decode()


def _parts(said: Content) -> Iterator[tuple[dict[str, str], str, str]]:
    """Each without its text; then the key of that, and the text."""
    if isinstance(said, ToolResult):
        yield {"type": "tool_call_response", "id": said.call_id[:64]}, "response", _joined(said.text)
        return
    if text := _joined(said.text if isinstance(said, ToolCalls) else said):
        yield {"type": "text"}, "content", text
    for call in said.calls if isinstance(said, ToolCalls) else ():
        yield {"type": "tool_call", "id": call.call_id[:64], "name": call.name[:64]}, "arguments", call.arguments


def _joined(text: Text) -> str:
    return text if isinstance(text, str) else "\n".join(text)
