"""Converts the tools of the Messages API to those of chat completions."""

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from paceline.common.types.errors import InvalidRequest
from paceline.router.chat.tools import IGNORED_TOOL_FIELDS
from paceline.router.http.tool_list import ToolList
from paceline.router.http.unknown_fields import FieldFilter
from paceline.router.validation import parse_text, require_shallow

SUPPORTED_TYPES = frozenset({"custom"})
TOOL_CHANGES = ("tool_addition", "tool_removal")  # not a set, because the value looked up may be unhashable
_FIELDS = {"type", "name", "description", "input_schema", "input_examples", "strict"} | IGNORED_TOOL_FIELDS
_MISPLACED_FIELDS = frozenset({"function", "parameters"})

Located = tuple[str, Mapping[str, Any]]  # a path, and the object there


def add_tools(
    tools: ToolList, declared: Sequence[Mapping[str, Any]], changes: Iterable[Located], fields: FieldFilter
) -> None:
    """Add the tools that are on offer once the conversation's additions and removals have been applied."""
    located: list[Located] = [(f"tools.{index}", tool) for index, tool in enumerate(declared)]
    latest_origins: dict[str, str] = {}  # of the tools that the conversation defines, by name
    removed: set[str] = set()
    for field, block in changes:
        tool = block.get("tool")
        if not isinstance(tool, dict):
            raise InvalidRequest(f"{field}.tool", expected="a tool's reference or definition", got=tool)
        if tool.get("type") not in ("tool_reference", "tool_definition"):
            fields.warnings.add("omitted_tool", field, "This change was left out, because its tool is not supported.")
            continue
        definition = tool.get("definition")
        name = _name(definition if isinstance(definition, dict) else tool)
        if isinstance(definition, dict):
            latest_origins[name] = f"{field}.tool.definition"
            located.append((latest_origins[name], definition))
        if block["type"] == "tool_removal":
            removed.add(name)
        else:
            removed.discard(name)
    for origin, tool in located:
        if _name(tool) in removed or latest_origins.get(_name(tool), origin) != origin:
            continue
        if tool.get("type") in (None, "custom"):
            known = fields.known(tool, _FIELDS, f"{origin}.", misplaced=_MISPLACED_FIELDS)
            tools.add(origin, _to_chat_tool(known, origin))
        elif tool["type"] == "function":
            expected = '{"name": …, "input_schema": …}'
            problem = "this API's tools do not have the type 'function'"
            raise InvalidRequest(f"{origin}.type", problem=problem, hint=f"leave it out, as in {expected}")
        else:
            tools.omit(origin, tool)


def _name(tool: Mapping[str, Any]) -> str:
    name = tool.get("name")
    return name if isinstance(name, str) else ""


def _to_chat_tool(tool: Mapping[str, Any], field: str) -> dict[str, Any]:
    function = {name: value for name, value in tool.items() if name not in ("type", "input_schema", "input_examples")}
    if examples := tool.get("input_examples"):  # chat templates have no place for them
        require_shallow(examples, f"{field}.input_examples")
        description = parse_text(tool.get("description") or "", f"{field}.description")
        function["description"] = f"{description}\nExample inputs: {json.dumps(examples, ensure_ascii=False)}".lstrip()
    return {"type": "function", "function": function | {"parameters": tool.get("input_schema")}}
