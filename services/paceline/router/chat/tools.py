"""Parses tool definitions and ``tool_choice``, in the form of OpenAI's chat completions."""

import json
from collections import Counter
from collections.abc import Mapping
from typing import Any

from paceline.common.types.chat import ToolOptions
from paceline.common.types.errors import Described, InvalidRequest, Unsupported, quoted
from paceline.common.types.requests import Toolbox
from paceline.router.validation import check_count, parse_text, require_shallow
from paceline.text.tools.scanner import MAX_NAME_CHARS, NAME

MAX_TOOLS_CHARS = 2**20  # over all tool definitions, including their schemas
_FUNCTION_FIELDS = {"name", "description", "parameters", "strict"}
# These cannot change the output.
IGNORED_TOOL_FIELDS = {"allowed_callers", "cache_control", "defer_loading", "eager_input_streaming", "output_schema"}


def parse_tools(tools: Any, choice: object, parallel: bool | None) -> tuple[Toolbox | None, ToolOptions]:
    """Parse ``tools``, ``tool_choice`` and ``parallel_tool_calls``. The toolbox is None if no tool may be called."""
    functions = _parse_functions(tools)
    names = [tool["function"]["name"] for tool in functions]
    chosen_name = _parse_tool_choice(choice)
    if chosen_name is not None and chosen_name not in names:
        raise InvalidRequest("tool_choice", expected="the name of one of the tools", got=chosen_name)
    if choice == "required" and not functions:
        raise InvalidRequest("tool_choice", expected='"none" or "auto" if there are no tools', got=choice)
    if choice == "none" or not functions:
        return None, ToolOptions()
    strict = frozenset(tool["function"]["name"] for tool in tools if tool["function"].get("strict"))
    options = ToolOptions(required=choice == "required", parallel=parallel is not False, strict=strict)
    if chosen_name is not None:
        index = names.index(chosen_name)
        functions = functions[index : index + 1]
        options = ToolOptions(required=True, parallel=False, strict=strict, first_index=index)
    return Toolbox(json.dumps(functions, ensure_ascii=False)), options


def _parse_functions(tools: object) -> tuple[Mapping[str, Any], ...]:
    if tools is None:
        return ()
    if not isinstance(tools, list):
        raise InvalidRequest("tools", expected="a list of tools", got=tools)
    check_count("tools", len(tools))
    functions = tuple(_parse_function(tool, f"tools.{index}") for index, tool in enumerate(tools))
    counts = Counter(tool["function"]["name"] for tool in functions)
    duplicate = next((name for name, count in counts.items() if count > 1), None)
    if duplicate is not None:
        raise InvalidRequest("tools", expected="unique function names", got=Described(f"{quoted(duplicate)} twice"))
    num_chars = len(json.dumps(functions, ensure_ascii=False))
    if num_chars > MAX_TOOLS_CHARS:
        expected = f"at most {MAX_TOOLS_CHARS} characters of JSON"
        raise InvalidRequest("tools", expected=expected, got=Described(f"{num_chars} characters"))
    return functions


def _parse_function(tool: object, path: str) -> Mapping[str, Any]:
    """Validate a tool definition, and normalise it to the form that transformers passes to chat templates."""
    if not isinstance(tool, dict) or tool.get("type") != "function":
        raise InvalidRequest(path, expected='{"type": "function", "function": …}', got=tool)
    definition = tool.get("function")
    if (
        tool.keys() - IGNORED_TOOL_FIELDS != {"type", "function"}
        or not isinstance(definition, dict)
        or not definition.keys() <= _FUNCTION_FIELDS | IGNORED_TOOL_FIELDS
    ):
        expected = f'{{"type": "function", "function": …}} with {", ".join(sorted(_FUNCTION_FIELDS))}'
        raise InvalidRequest(path, expected=expected, got=tool)
    if not isinstance(definition.get("strict"), bool | None):
        raise InvalidRequest(f"{path}.function.strict", expected="true or false", got=definition["strict"])
    function: dict[str, Any] = {"name": parse_name(definition.get("name"), f"{path}.function.name")}
    if definition.get("description") is not None:
        function["description"] = parse_text(definition["description"], f"{path}.function.description")
    function["parameters"] = _parse_parameters(definition.get("parameters"), f"{path}.function.parameters")
    return {"type": "function", "function": function}


def parse_name(value: object, field: str) -> str:
    if not isinstance(value, str) or not NAME.fullmatch(value):
        raise InvalidRequest(field, expected=f"1 to {MAX_NAME_CHARS} characters from A-Z a-z 0-9 _ - .", got=value)
    return value


def _parse_parameters(schema: object, field: str) -> Mapping[str, Any]:
    """Validate the schema of a function's arguments. A missing or empty schema means that there are none."""
    if schema is None or schema == {}:
        return {"type": "object", "properties": {}}
    if not isinstance(schema, dict) or not _allows_object(schema.get("type")):
        raise InvalidRequest(field, expected="a JSON schema of an object", got=schema)
    require_shallow(schema, field)
    parse_text(json.dumps(schema, ensure_ascii=False), field)
    return schema


def _allows_object(kind: object) -> bool:
    return kind is None or "object" in (kind if isinstance(kind, list) else [str(kind).lower()])


def _parse_tool_choice(choice: object) -> str | None:
    """Return the name of the function that ``tool_choice`` selects, if any."""
    if choice is None or choice in ("none", "auto", "required"):
        return None
    if isinstance(choice, dict) and choice.get("type") == "function" and isinstance(choice.get("function"), dict):
        return parse_name(choice["function"].get("name"), "tool_choice.function.name")
    if isinstance(choice, dict) and isinstance(choice.get("type"), str) and choice["type"] != "function":
        raise Unsupported("tool_choice.type", got=choice["type"], hint="select a function")
    expected = 'none, auto, required or {"type": "function", "function": {"name": …}}'
    raise InvalidRequest("tool_choice", expected=expected, got=choice)
