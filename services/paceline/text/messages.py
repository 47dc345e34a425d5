"""Chat messages in transformers' format."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

Message = Mapping[str, Any]
Conversation = Sequence[Message]

REASONING = "reasoning_content"
_PART_SEPARATOR = "\n"  # as in vLLM


def message_text(message: Message) -> str:
    content = message.get("content") or ""
    return content if isinstance(content, str) else _PART_SEPARATOR.join(part["text"] for part in content)


def calls_of(message: Message) -> Sequence[Mapping[str, Any]]:
    return message.get("tool_calls") or ()


def text_parts(texts: Iterable[str]) -> list[dict[str, str]]:
    return [{"type": "text", "text": text} for text in texts]


def paragraphs(texts: Iterable[str | None]) -> str:
    return "\n\n".join(filter(None, texts))


def merged(messages: Conversation) -> Message:
    """Return the last message, with the text and reasoning of all."""
    if len(messages) == 1:
        return messages[0]
    reasoning = paragraphs(message.get(REASONING) for message in messages)
    return {**messages[-1], "content": paragraphs(map(message_text, messages)), REASONING: reasoning or None}
