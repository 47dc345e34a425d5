"""Chat messages in the JSON form of the GenAI conventions, which Jaeger's GenAI tab displays."""

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import groupby

from paceline.common.types.requests import Content, MessageBody, Text, ToolResult

MAX_PARTS = 16
MAX_MESSAGE_CHARS = 2048  # over all parts, at up to six bytes each: a trace store may reject a span with a long value


def encode_messages(chat: Sequence[tuple[str, Content]], truncated: Counter[str], **extra_fields: str) -> str:
    """Encode the last parts of a chat, which share the size limit equally. Omissions are counted in ``truncated``."""
    recent = chat[-MAX_PARTS:]
    parts = [(index, *part) for index, (_, content) in enumerate(recent) for part in _parts(content)]
    truncated["parts"] += len(chat) - len(recent) + max(0, len(parts) - MAX_PARTS)
    parts = parts[-MAX_PARTS:]
    max_chars = MAX_MESSAGE_CHARS // max(1, len(parts))
    truncated["characters"] += sum(max(0, len(text) - max_chars) for *_, text in parts)
    messages = []
    for index, group in groupby(parts, key=lambda part: part[0]):
        encoded = [{**fields, key: text[:max_chars]} for _, fields, key, text in group]
        messages.append({"role": recent[index][0], "parts": encoded, **extra_fields})
    return json.dumps(messages, ensure_ascii=False).encode(errors="replace").decode()


def _parts(content: Content) -> Iterator[tuple[dict[str, str], str, str]]:
    """Yield each part as its fixed fields, the key of its text, and the text."""
    if isinstance(content, ToolResult):
        yield {"type": "tool_call_response", "id": content.call_id[:64]}, "response", _join(content.text)
        return
    if isinstance(content, MessageBody) and content.reasoning:
        yield {"type": "reasoning"}, "content", content.reasoning
    if text := _join(content.text if isinstance(content, MessageBody) else content):
        yield {"type": "text"}, "content", text
    for call in content.calls if isinstance(content, MessageBody) else ():
        yield {"type": "tool_call", "id": call.call_id[:64], "name": call.name[:64]}, "arguments", call.arguments


def _join(text: Text) -> str:
    return text if isinstance(text, str) else "\n".join(text)
