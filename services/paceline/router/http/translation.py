"""Support for APIs that are translated to chat completions, whose errors must still name the client's own fields."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from paceline.router.http.requests import ParsedRequest, parse_chat
from paceline.types.errors import InvalidRequest


class Translation:
    """The messages of a translated request, and the origin of each chat completion field.

    Args:
        renamed: The client's name for each field that has another. A path within a tool omits ``tools.N.``.
    """

    def __init__(self, renamed: Mapping[str, str]) -> None:
        self.messages: list[dict[str, Any]] = []
        self._origins: list[str] = []
        self._renamed = renamed

    def add_message(self, origin: str, **message: Any) -> dict[str, Any]:
        self.messages.append(message)
        self._origins.append(origin)
        return message

    def parse(self, fields: Mapping[str, Any]) -> ParsedRequest:
        """Parse the messages with the other fields of a chat completion."""
        try:
            parsed = parse_chat({**fields, "messages": self.messages})
        except InvalidRequest as error:
            raise error.renamed(self._client_field(error.field)) from None
        return replace(parsed, include_usage=True, client_field=self._client_field)

    def _client_field(self, field: str) -> str:
        head, _, rest = field.partition(".")
        index, _, inner = rest.partition(".")
        if head == "messages" and index.isdecimal():
            origin = self._origins[int(index)]
            return f"{origin}.role" if inner == "role" else origin
        if head == "tools" and inner:
            return f"tools.{index}.{self._renamed.get(inner, inner.removeprefix('function.'))}"
        return self._renamed.get(field) or ".".join(filter(None, (self._renamed.get(head, head), rest)))
