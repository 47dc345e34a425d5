"""Converts content parts to text, for the Chat Completions, Responses and Messages APIs.

An image becomes a marker, since only the model that is chosen later decides whether it can be read. Other media are
refused if they were sent since the last answer. Before it they become a note, because a client sends its whole history
with every request. So do those in a tool's result, which an agent cannot take back.
"""

import hashlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.common.types.images import ImageUse, SourceImage
from paceline.common.types.requests import Content
from paceline.router.chat.current_turn import CurrentTurn
from paceline.router.request_warnings import Warnings
from paceline.router.validation import check_count, parse_text, require_shallow
from paceline.text.media import DATA_KEYS, medium_of

TEXT_PARTS = ("text", "input_text", "output_text")  # not a set, because the value looked up may be unhashable
MAX_SOURCE_IMAGES = 4096  # including those that become notes
_IMAGE_MEDIA = ("image", "screenshot")
_DATA_URL = re.compile(rb"data:([^,]{0,256}),", re.IGNORECASE)
_OTHER_URL = re.compile(rb"\w{1,16}:")
_NOT_READ = "only text and images are supported"
_PROCESSOR_OPTIONS = ("media_io_kwargs", "mm_processor_kwargs")  # of a request
_SIZE_OPTIONS = ("max_pixels", "min_pixels", "resized_height", "resized_width")  # of a part, for Qwen's models
_TOOL_LISTINGS = ("_list_tools", "_tool_listing")
_DEFAULT_TRANSFORMATIONS: Sequence[object] = ({}, {"oversized_image": "downsize"}, {"oversized_image": None}, None)


def media_refusal(field: str, medium: str, reason: str = _NOT_READ) -> Unsupported:
    # Some clients recognise Anthropic's "Could not process image", and then drop the image from their history.
    problem = f"Could not process {medium} parts sent since the last answer, because {reason}"
    return Unsupported(field, problem=problem, hint="remove it from the conversation")


class _Place(NamedTuple):
    message_index: int
    is_result: bool


class Media:
    """Collects the images of one request, and what is left out of it.

    Call ``enter`` before converting each message's parts, and ``settle`` once all messages are parsed.
    """

    def __init__(self, warnings: Warnings | None = None) -> None:
        self.warnings = Warnings() if warnings is None else warnings
        self.images: list[SourceImage] = []
        self._place = _Place(0, is_result=False)
        self._image_places: list[_Place] = []
        self._last_omission: tuple[int, Unsupported] | None = None  # the index of its message, and its refusal

    def enter(self, message_index: int, role: object) -> None:
        self._place = _Place(message_index, role == "tool")

    def settle(self, messages: Sequence[tuple[str, Content]]) -> None:
        """Decide what each image is needed for. Raises Unsupported if the current turn has lost anything."""
        if not self.images and self._last_omission is None:
            return
        turn = CurrentTurn.of(messages)
        if self._last_omission is not None and self._last_omission[0] >= turn.start:
            raise self._last_omission[1]
        for index, (image, place) in enumerate(zip(self.images, self._image_places, strict=True)):
            use = _use_at(place, turn)
            refused_as = "" if place.is_result or use is ImageUse.ANSWERED else image.refused_as
            self.images[index] = replace(image, use=use, refused_as=refused_as)

    def refuse_processor_options(self, body: Mapping[str, Any]) -> None:
        if self.images:
            _refuse_options(body, _PROCESSOR_OPTIONS, "")

    def image(self, value: object, field: str, *, refused_as: str) -> str:
        """Return the marker of an image that a part, a data URL or plain base64 holds."""
        if isinstance(value, dict):
            _check_image_options(value, field)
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
        self._image_places.append(self._place)
        return self.images[-1].marker

    def note(self, medium: str, field: str, *, refused_as: str) -> str:
        self.warnings.add("omitted_content", field, f"This {medium} was replaced with a note, because {_NOT_READ}.")
        if not self._place.is_result:
            self._last_omission = self._place.message_index, media_refusal(refused_as, medium)
        return f"[The {medium} was left out, because the model cannot read it.]"

    def omit_built_in(self, item: Mapping[str, Any], field: str) -> None:
        """Leave out a call or result of a vendor's built-in tool, in a conversation that began with another server."""
        self.warnings.add("omitted_content", field, "This was left out, because its tool is not supported.")
        kind = item["type"]
        only_lists_tools = kind.endswith(_TOOL_LISTINGS) or "tool_search" in f"{kind} {item.get('name')}"
        if not only_lists_tools:
            hint = "the server has no built-in tools, so remove it or send its result as text"
            self._last_omission = self._place.message_index, Unsupported(f"{field}.type", got=kind, hint=hint)

    def result_texts(self, parts: list[Any], field: str) -> tuple[str, ...]:
        check_count(field, len(parts))
        return tuple(self.text(part, f"{field}.{index}") for index, part in enumerate(parts))

    def text(self, part: object, field: str) -> str:
        """Return the text that stands for a content part."""
        if isinstance(part, str):
            return parse_text(part, field)
        if not isinstance(part, dict) or not isinstance(kind := part.get("type"), str):
            raise InvalidRequest(field, expected="a content part with a type", got=part)
        if kind in TEXT_PARTS:
            return parse_text(part.get("text"), f"{field}.text")
        if kind == "tool_reference":
            return f"The tool {parse_text(part.get('tool_name'), f'{field}.tool_name')} is available."
        if _is_image(part):
            return self.image(part, field, refused_as=f"{field}.type")
        if text := self._embedded_text(part, field):
            if isinstance(citations := part.get("citations"), dict) and citations.get("enabled"):
                self.warnings.add("ignored_option", f"{field}.citations", "The answer has no citations.")
            headings = [part[key] for key in ("title", "source", "context") if isinstance(part.get(key), str)]
            return parse_text("\n".join([*headings, text]), field)
        return self.note(medium_of(part) or "content", field, refused_as=f"{field}.type")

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


def _use_at(place: _Place, turn: CurrentTurn) -> ImageUse:
    if place.message_index < turn.start:
        return ImageUse.ANSWERED
    if not turn.first_call < place.message_index < turn.last_call:
        return ImageUse.REQUIRED
    return ImageUse.SEEN_RESULT if place.is_result else ImageUse.SEEN_MESSAGE


def _check_image_options(part: Mapping[str, Any], field: str) -> None:
    _refuse_options(part, _SIZE_OPTIONS, f"{field}.")
    if isinstance(source := part.get("image_url"), dict):
        _refuse_options(source, _SIZE_OPTIONS, f"{field}.image_url.")
    if part.get("transformations") not in _DEFAULT_TRANSFORMATIONS:
        problem = "the model's processor may scale an image of any size, so its dimensions cannot be kept"
        raise Unsupported(f"{field}.transformations", problem=problem, hint="remove it to allow scaling")


def _refuse_options(holder: Mapping[str, Any], names: Sequence[str], prefix: str) -> None:
    if name := next(filter(holder.get, names), None):
        problem = "the server's settings decide how images are processed"
        raise Unsupported(prefix + name, problem=problem, hint="remove it")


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
