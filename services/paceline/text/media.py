"""Separates the encoded media from the messages in a request's JSON, in the forms of all three HTTP APIs.

Parsing them would stall the router for as long as it holds the GIL, so it gets them back as slices of one buffer.
"""

import json
from collections.abc import Iterator, Sequence
from typing import Any

from paceline.common.runtime.strict_json import parse_json

MEDIA_FIELDS = {"attachments": "file", "audio": "audio", "files": "file", "images": "image", "videos": "video"}
"""The medium in each field of a message that holds some."""
_MEDIA = ("image", "screenshot", "audio", "video", "document", "file")  # words in the types of parts
_OTHER_ATTACHMENTS = ("container_upload", "media", "resource", "resource_link", "search_result")
DATA_KEYS = ("audio_url", "base64", "blob", "data", "file_data", "image", "image_url", "url", "video_url")
_TEXT_TYPE = "text"  # of a document's source, whose data the model does read

_Slot = tuple[Any, str | int]  # an object or a list, and a key of it


def medium_of(part: object) -> str | None:
    """Return what a content part holds, if its type names a medium or another attachment."""
    kind = part.get("type") if isinstance(part, dict) else None
    if kind in _OTHER_ATTACHMENTS:
        return "content"
    return next((word for word in _MEDIA if word in kind), None) if isinstance(kind, str) else None


def separate_media(content: bytes | bytearray, max_bytes: int) -> list[bytes]:
    """Return a JSON body without its media and then each medium, or nothing if that body exceeds ``max_bytes``.

    Raises InvalidRequest.
    """
    if sum(map(content.count, (b",", b"[", b"{"))) > max_bytes:  # encoded data has none, and parsing them is costly
        return []
    body = parse_json(content, "body")
    media = []
    for holder, key in _data_slots(body):
        media.append(holder[key].encode(errors="replace"))
        holder[key] = ""
    reduced = json.dumps(body, ensure_ascii=False, separators=(",", ":")).encode(errors="backslashreplace")
    return [reduced, *media] if len(reduced) <= max_bytes else []


def restore_media(body: object, media: Sequence[bytes | memoryview]) -> None:
    """Put the media back into the parsed body that they were separated from."""
    for (holder, key), data in zip(_data_slots(body), media, strict=True):
        if data:  # a slot may be listed twice
            holder[key] = data


def _data_slots(body: object) -> list[_Slot]:
    slots: list[_Slot] = []
    for result in _tool_results(body):
        slots += _slots_within([result.get("content"), result.get("output")])
    for message in (*_objects(body, "messages"), *_objects(body, "input")):
        slots += _slots_within(list(filter(medium_of, _objects(message, "content"))))
        for name in MEDIA_FIELDS:
            value = message.get(name)
            if isinstance(value, list):
                slots += [(value, index) for index, item in enumerate(value) if isinstance(item, str)]
            slots += [(message, name)] if isinstance(value, str) else _slots_within([value])
    return slots


def _objects(parent: object, key: str) -> list[dict[str, Any]]:
    children = parent.get(key) if isinstance(parent, dict) else None
    return [child for child in children if isinstance(child, dict)] if isinstance(children, list) else []


def _tool_results(body: object) -> Iterator[dict[str, Any]]:
    for message in _objects(body, "messages"):
        if message.get("role") == "tool":
            yield message
        yield from (block for block in _objects(message, "content") if block.get("type") == "tool_result")
    yield from (item for item in _objects(body, "input") if str(item.get("type")).endswith("_call_output"))


def _slots_within(values: list[object]) -> Iterator[_Slot]:
    while values:
        value = values.pop()
        if isinstance(value, list):
            values += value
        elif isinstance(value, dict) and value.get("type") != _TEXT_TYPE:
            yield from ((value, key) for key in DATA_KEYS if isinstance(value.get(key), str))
            values += value.values()
