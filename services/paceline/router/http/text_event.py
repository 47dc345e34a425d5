"""Serialises a stream's text events from a template, since they differ only in their text."""

import secrets
from collections.abc import Mapping
from json.encoder import encode_basestring
from typing import Any

from paceline.common.runtime.http.errors import dump

# Placeholders for a template's values. They are random, because an event also has the client's request id.
TEXT = secrets.token_hex(16)
NUMBER = secrets.token_hex(16)


class TextEvent:
    """A server-sent event with ``TEXT``, and possibly ``NUMBER``, among its values. Its ``type``, if any, names it."""

    def __init__(self, content: Mapping[str, Any]) -> None:
        name = f"event: {content['type']}\n".encode() if "type" in content else b""
        frame = (name + b"data: " + dump(content) + b"\n\n").replace(b"%", b"%%")
        self._template = frame.replace(dump(TEXT), b"%(text)b").replace(dump(NUMBER), b"%(number)d")

    def frame(self, text: str, number: int = 0) -> bytes:
        encoded = encode_basestring(text).encode("utf-8", "backslashreplace")
        return self._template % {b"text": encoded, b"number": number}
