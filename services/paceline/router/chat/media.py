"""Converts content parts to text, for the Chat Completions, Responses and Messages APIs.

An image becomes a marker, since only the model that is chosen later decides whether it can be read. Other media in a
tool's result or an earlier message become a note. Rejecting them would end the conversation, because a client sends its
whole history with every request. Only the newest message is refused, so that its author knows.
"""

import hashlib
import re
from collections.abc import Mapping, Sequence
from typing import Any

from paceline.router.request_warnings import Warnings
from paceline.router.validation import check_count, parse_text, require_shallow
from paceline.text.media import DATA_KEYS, medium_of
from paceline.types.errors import InvalidRequest, Unsupported
from paceline.types.images import SourceImage

TEXT_PARTS = ("text", "input_text", "output_text")  # not a set, because the value looked up may be unhashable
MAX_SOURCE_IMAGES = 4096  # including those that become notes
_INSTRUCTION_ROLES = ("system", "developer")
_IMAGE_MEDIA = ("image", "screenshot")
_DATA_URL = re.compile(rb"data:([^,]{0,256}),", re.IGNORECASE)
_OTHER_URL = re.compile(rb"\w{1,16}:")
_NOT_READ = "only text and images are supported"


def newest_index(roles: Sequence[object]) -> int:
    """Return the index of the newest message. Instructions that a client appends after it do not count."""
    return next((index for index in reversed(range(len(roles))) if roles[index] not in _INSTRUCTION_ROLES), 0)


def media_refusal(field: str, medium: str, reason: str = _NOT_READ) -> Unsupported:
    # Some clients recognise Anthropic's "Could not process image", and then drop the image from their history.
    problem = f"Could not process {medium} parts in the newest message, because {reason}"
    return Unsupported(field, problem=problem, hint="send the message without it")


class Media:
    """Collects the images of one request, and warns of what it replaces with notes."""

    def __init__(self, warnings: Warnings | None = None) -> None:
        self.warnings = Warnings() if warnings is None else warnings
        self.images: list[SourceImage] = []

    def text(self, part: Mapping[str, Any], field: str, *, is_newest: bool) -> str:
        """Return the text that stands for a part with a medium. Raises Unsupported in the newest message."""
        if _is_image(part):
            return self.image(part, field, refused_as=f"{field}.type" if is_newest else "")
        if is_newest:
            raise media_refusal(f"{field}.type", str(medium_of(part)))
        return self._part_text(part, field)

    def image(self, value: object, field: str, *, refused_as: str = "") -> str:
        """Return the marker of an image that a part, a data URL or plain base64 holds."""
        data = _encoded_data(value)
        if data_url := _DATA_URL.match(data):
            data = data[data_url.end() :]
        elif _OTHER_URL.match(data):
            data = data[:0]
        return self.add(data, field, is_base64=True, refused_as=refused_as)

    def add(self, data: bytes | memoryview, field: str, *, is_base64: bool, refused_as: str) -> str:
        """Return the marker of an image's file."""
        check_count("images", len(self.images) + 1, MAX_SOURCE_IMAGES)
        digest = hashlib.sha256(data).hexdigest()
        self.images.append(SourceImage(len(self.images), field, data, is_base64, digest, refused_as))
        return self.images[-1].marker

    def note(self, medium: str, field: str) -> str:
        self.warnings.add("omitted_content", field, f"This {medium} was replaced with a note, because {_NOT_READ}.")
        return f"[The {medium} was left out, because the model cannot read it.]"

    def result_texts(self, parts: list[Any], field: str) -> tuple[str, ...]:
        check_count(field, len(parts))
        return tuple(self._part_text(part, f"{field}.{index}") for index, part in enumerate(parts))

    def _part_text(self, part: object, field: str) -> str:
        if isinstance(part, str):
            return parse_text(part, field)
        if not isinstance(part, dict) or not isinstance(kind := part.get("type"), str):
            raise InvalidRequest(field, expected="a content part with a type", got=part)
        if kind in TEXT_PARTS:
            return parse_text(part.get("text"), f"{field}.text")
        if kind == "tool_reference":
            return f"The tool {parse_text(part.get('tool_name'), f'{field}.tool_name')} is available."
        if _is_image(part):
            return self.image(part, field)
        if text := self._embedded_text(part, field):
            headings = [part[key] for key in ("title", "source", "context") if isinstance(part.get(key), str)]
            return parse_text("\n".join([*headings, text]), field)
        return self.note(medium_of(part) or "content", field)

    def _embedded_text(self, part: Mapping[str, Any], field: str) -> str:
        """Return the text of a search result, of a document that is not binary, or of an MCP resource."""
        holder = part
        for key in ("source", "resource"):
            if isinstance(part.get(key), dict):
                holder, field = part[key], f"{field}.{key}"
                break
        content = holder.get("data") if holder.get("type") == "text" else holder.get("content") or holder.get("text")
        if isinstance(content, list):
            require_shallow(content, field)  # this bounds the recursion
            return "\n".join(self.result_texts(content, f"{field}.content"))
        return content if isinstance(content, str) else ""


def _is_image(part: Mapping[str, Any]) -> bool:
    if (medium := medium_of(part)) != "file":
        return medium in _IMAGE_MEDIA
    data_url = _DATA_URL.match(_encoded_data(part))
    return data_url is not None and data_url[1].lower().startswith(b"image/")


def _encoded_data(value: object) -> memoryview:
    """Find it in any API's form of a part. That of a large body is no longer text; see ``text.media``."""
    candidates = [value]
    if isinstance(value, dict):
        holders = [value, *(item for item in value.values() if isinstance(item, dict))]
        candidates = [holder.get(key) for holder in holders for key in DATA_KEYS]
    data = next((item for item in candidates if item and isinstance(item, str | bytes | memoryview)), b"")
    return memoryview(data.encode(errors="replace") if isinstance(data, str) else data)
