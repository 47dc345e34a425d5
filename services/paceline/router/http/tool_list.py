"""The tools that the model gets, and where each one is in the client's request.

Agents offer hosted tools, such as a web search, whether or not the server has them. These are left out, unless the
request cannot be answered without one.
"""

from collections.abc import Callable, Mapping, Set
from typing import Any, NoReturn

from paceline.common.types.errors import InvalidRequest, Unsupported, quoted
from paceline.router.http.unknown_fields import near_miss_of
from paceline.router.request_warnings import Warnings
from paceline.router.validation import MAX_ITEMS, check_count

_MAX_OMITTED_TYPES = 64  # each is compared with the supported ones


class ToolList:
    """Collects tools in the form of chat completions.

    Args:
        supported_types: Those of the API that was called.
    """

    def __init__(self, warnings: Warnings, supported_types: Set[str]) -> None:
        self.tools: list[Any] = []
        self.omitted: dict[str, Mapping[str, Any]] = {}  # by origin
        self._origins: list[str] = []
        self._omitted_types: set[str] = set()
        self._warnings = warnings
        self._supported_types = supported_types

    def add(self, origin: str, tool: object) -> None:
        check_count("tools", len(self.tools) + 1, MAX_ITEMS["tools"])
        self.tools.append(tool)
        self._origins.append(origin)

    def omit(self, origin: str, tool: Mapping[str, Any]) -> None:
        """Leave out a tool of a type that is not supported. Raises InvalidRequest if that looks like a mistake."""
        kind = tool.get("type")
        if not isinstance(kind, str) or not kind or self._is_misspelt(kind):
            raise InvalidRequest(f"{origin}.type", expected=" or ".join(sorted(self._supported_types)), got=kind)
        self.omitted[origin] = tool
        self._warnings.add("omitted_tool", origin, f"This tool was left out, because {quoted(kind)} is not supported.")

    def keep(self, is_kept: Callable[[Any], bool]) -> None:
        kept = [(origin, tool) for origin, tool in zip(self._origins, self.tools, strict=True) if is_kept(tool)]
        self._origins = [origin for origin, _ in kept]
        self.tools = [tool for _, tool in kept]

    def refuse_omitted(self, is_required: Callable[[Mapping[str, Any]], bool]) -> None:
        for origin, tool in self.omitted.items():
            if is_required(tool):
                refuse_hosted(f"{origin}.type", tool["type"])

    def require_any(self) -> None:
        """Raise Unsupported if a call is required, but all tools were left out."""
        self.refuse_omitted(lambda _: not self.tools)

    def client_field(self, field: str) -> str:
        head, _, rest = field.partition(".")
        index, _, inner = rest.partition(".")
        if head != "tools" or not index.isdecimal() or int(index) >= len(self._origins):
            return field
        return ".".join(filter(None, (self._origins[int(index)], inner)))

    def _is_misspelt(self, kind: str) -> bool:
        if kind in self._omitted_types:
            return False
        self._omitted_types.add(kind)
        check_count("tools", len(self._omitted_types), _MAX_OMITTED_TYPES)
        return bool(near_miss_of(kind, self._supported_types))


def refuse_hosted(field: str, kind: object) -> NoReturn:
    raise Unsupported(field, got=kind, hint="tool_choice requires this tool, but the server has no built-in tools")
