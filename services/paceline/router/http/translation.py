"""Support for APIs that are translated to chat completions, whose errors must still name the client's own fields."""

from collections.abc import Mapping, Set
from dataclasses import replace
from typing import Any

from paceline.common.types.errors import InvalidRequest
from paceline.router.chat.media import Media
from paceline.router.http.requests import CHAT_FIELDS, ParsedRequest, parse_chat
from paceline.router.http.tool_list import ToolList
from paceline.router.request_warnings import Warnings
from paceline.text.media import MEDIA_FIELDS

_INERT_FIELDS = {
    "client_metadata", "prompt_cache_key", "prompt_cache_options", "prompt_cache_retention", "safety_identifier",
    "session_id", "store", "stream_options", "user",
}  # fmt: skip
OUTPUT_FIELDS = CHAT_FIELDS - _INERT_FIELDS | {
    "input", "instructions", "max_output_tokens", "previous_response_id", "text",  # Responses
    "output_config", "output_format", "stop_sequences", "system",  # Messages
    "prompt", "system_instruction", "system_prompt", *MEDIA_FIELDS,  # content, at other servers
}  # fmt: skip
"""The fields that can change the output in some API. In one that lacks them, they are a mistake rather than new."""


class Translation:
    """The messages and tools of a translated request, and the origin of each chat completion field.

    Args:
        renamed: The client's name for each field that has another. A path within a tool omits ``tools.N.``.
        tool_types: Those that the API supports.
    """

    def __init__(self, renamed: Mapping[str, str], warnings: Warnings, tool_types: Set[str]) -> None:
        self.messages: list[dict[str, Any]] = []
        self.tools = ToolList(warnings, tool_types)
        self.warnings = warnings
        self.media = Media(warnings)
        self._origins: list[str] = []
        self._renamed = renamed

    def enter(self, role: object) -> None:
        """Say whose the next part is. It is placed in the last message if that has the role, else in the next one."""
        joins_last = bool(self.messages) and self.messages[-1]["role"] == role
        self.media.enter(len(self.messages) - joins_last, role)

    def add_message(self, origin: str, **message: Any) -> dict[str, Any]:
        self.messages.append(message)
        self._origins.append(origin)
        return message

    def parse(self, fields: Mapping[str, Any]) -> ParsedRequest:
        """Parse the messages and tools with the other fields of a chat completion."""
        try:
            parsed = parse_chat({**fields, "messages": self.messages, "tools": self.tools.tools})
        except InvalidRequest as error:
            raise error.renamed(self._client_field(error.field)) from None
        self.media.settle(parsed.messages or ())
        self.media.refuse_processor_options(fields)
        self.warnings.extend(parsed.warnings, self._client_field)
        return replace(
            parsed,
            images=tuple(self.media.images),
            include_usage=True,
            warnings=self.warnings,
            client_field=lambda field: self._client_field(parsed.client_field(field)),
        )

    def _client_field(self, field: str) -> str:
        if any(field in (image.field, image.refused_as) for image in self.media.images):
            return field
        head, _, rest = field.partition(".")
        index, _, inner = rest.partition(".")
        if head == "messages" and index.isdecimal():
            origin = self._origins[int(index)]
            return f"{origin}.role" if inner == "role" else origin
        if head == "tools" and index.isdecimal():
            inner = self._renamed.get(inner) or inner.partition(".")[2]  # without the `function` or `custom` level
            return self.tools.client_field(f"tools.{index}.{inner}")
        return self._renamed.get(field) or ".".join(filter(None, (self._renamed.get(head, head), rest)))
