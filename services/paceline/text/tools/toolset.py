"""The tools that one output may call."""

from collections.abc import Collection, Mapping
from typing import Any

from paceline.text.tools.scanner import NAME
from paceline.text.tools.syntax import Keywords, Layout
from paceline.text.tools.value_types import ValueType


class Toolset:
    """The arguments are those of ``ToolCallParser``."""

    def __init__(self, schemas: Mapping[str, Any], *, undeclared_calls: bool, enforced: Collection[str]) -> None:
        self.enforced = enforced
        self._schemas = schemas
        self._undeclared_calls = undeclared_calls
        self._types: dict[str, ValueType] = {}

    def declares(self, name: str) -> bool:
        return name in self._schemas

    def name_of(self, written: str, layout: Layout) -> str:
        if isinstance(layout.arguments, Keywords) and not self.declares(written):
            return written.removesuffix(".call")  # Llama's built-in tools
        return written

    def may_call(self, name: str, layout: Layout) -> bool:
        """Return whether a call with this name is delivered. The client will send the name back in the history."""
        if self.declares(name):
            return True
        return self._undeclared_calls and layout.is_marked and NAME.fullmatch(name) is not None

    def arguments_type(self, name: str) -> ValueType:
        if name not in self._types:
            schema = self._schemas.get(name, {})
            self._types[name] = ValueType(schema, schema)
        return self._types[name]
