"""Separates the images of a message from its text."""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence

from paceline_client import _checks as checks
from paceline_client._errors import InvalidRequestError

PlacedImages = list[tuple[int, bytes]]  # each after so many characters of the text


def leading_images(images: object) -> PlacedImages:
    if not isinstance(images, list | tuple) or not all(isinstance(image, bytes | bytearray) for image in images):
        raise InvalidRequestError("messages.images: expected a list of bytes; read each file with Path.read_bytes")
    return [(0, bytes(image)) for image in images]


def split_parts(parts: Sequence[object]) -> tuple[str, PlacedImages]:
    """Take content parts in the form of OpenAI's chat completions."""
    text = ""
    images = []
    for part in parts:
        kind = part.get("type") if isinstance(part, Mapping) else None
        if not isinstance(part, Mapping) or kind not in ("text", "image_url"):
            raise checks.invalid("messages.content", expected="parts of the types text and image_url", got=kind)
        if kind == "text":
            text += checks.text("messages.content.text", part.get("text", ""))
        else:
            image = part.get("image_url")
            images.append((len(text), _file_of(image.get("url") if isinstance(image, Mapping) else image)))
    return text, images


def _file_of(url: object) -> bytes:
    header, _, data = url.partition(",") if isinstance(url, str) else ("", "", "")
    if header.startswith("data:") and header.endswith(";base64"):
        try:
            return base64.b64decode(data + "==")
        except ValueError:
            pass
    raise InvalidRequestError("messages.content.image_url: expected a base64 data: URL; the server fetches no other")
