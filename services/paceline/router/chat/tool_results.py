"""Converts a tool result's content parts to text, for the Chat Completions, Responses and Messages APIs.

A part that is not text, such as an image, is replaced with a note. Rejecting it would end the conversation, because an
agent sends its whole history with every request.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from paceline.router.request_warnings import Warnings
from paceline.router.validation import check_count, parse_text, require_shallow
from paceline.types.errors import InvalidRequest

TEXT_PARTS = ("text", "input_text", "output_text")  # not a set, because the value looked up may be unhashable
_MEDIA = ("image", "screenshot", "audio", "video", "document", "file")  # words in the types of parts


def result_texts(parts: list[Any], field: str, warnings: Warnings) -> tuple[str, ...]:
    check_count(field, len(parts))
    return tuple(_part_text(part, f"{field}.{index}", warnings) for index, part in enumerate(parts))


def _part_text(part: object, field: str, warnings: Warnings) -> str:
    if isinstance(part, str):
        return parse_text(part, field)
    if not isinstance(part, dict) or not isinstance(kind := part.get("type"), str):
        raise InvalidRequest(field, expected="a content part with a type", got=part)
    if kind in TEXT_PARTS:
        return parse_text(part.get("text"), f"{field}.text")
    if kind == "tool_reference":
        return f"The tool {parse_text(part.get('tool_name'), f'{field}.tool_name')} is available."
    if text := _embedded_text(part, field, warnings):
        headings = [part[key] for key in ("title", "source", "context") if isinstance(part.get(key), str)]
        return parse_text("\n".join([*headings, text]), field)
    medium = next((word for word in _MEDIA if word in kind), "content")
    warnings.add("omitted_content", field, f"This {medium} was replaced with a note, because only text is supported.")
    return f"[The {medium} was left out, because the model reads only text.]"


def _embedded_text(part: Mapping[str, Any], field: str, warnings: Warnings) -> str:
    """Return the text of a search result, of a document that is not binary, or of an MCP resource."""
    holder = part
    for key in ("source", "resource"):
        if isinstance(part.get(key), dict):
            holder, field = part[key], f"{field}.{key}"
            break
    content = holder.get("data") if holder.get("type") == "text" else holder.get("content") or holder.get("text")
    if isinstance(content, list):
        require_shallow(content, field)  # this bounds the recursion
        return "\n".join(result_texts(content, f"{field}.content", warnings))
    return content if isinstance(content, str) else ""
