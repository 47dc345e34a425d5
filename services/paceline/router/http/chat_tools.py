"""Reduces the tools of a chat completion, and its ``tool_choice``, to functions."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from paceline.common.types.chat import ToolOptions
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.params import Grammar
from paceline.common.types.requests import Toolbox
from paceline.router.chat.custom_tools import as_function
from paceline.router.chat.tools import parse_tools
from paceline.router.http.tool_list import ToolList
from paceline.router.request_warnings import Warnings
from paceline.router.validation import check_count

TOOL_TYPES = ("function", "custom")  # not a set, because the value looked up may be unhashable
_MAX_GRAMMAR_CHARS = 32_768  # of all custom tools; the router has to compile them


@dataclass(frozen=True, slots=True)
class ChatTools:
    toolbox: Toolbox | None
    options: ToolOptions
    custom_names: frozenset[str]
    client_field: Callable[[str], str]


def parse_chat_tools(given: object, choice: object, parallel: bool | None, warnings: Warnings) -> ChatTools:
    if given is not None and not isinstance(given, list):
        raise InvalidRequest("tools", expected="a list of tools", got=given)
    tools = ToolList(warnings, set(TOOL_TYPES))
    custom: dict[str, Grammar | None] = {}
    for index, tool in enumerate(given or ()):
        origin = f"tools.{index}"
        if not isinstance(tool, dict) or tool.get("type") in (None, "function"):
            tools.add(origin, tool)  # parse_tools checks it
        elif tool["type"] == "custom":
            function, grammar = as_function(tool.get("custom"), f"{origin}.custom")
            tools.add(origin, {"type": "function", "function": function})
            custom[str(function.get("name"))] = grammar
        else:
            tools.omit(origin, tool)
    choice = _apply_choice(tools, choice)
    try:
        toolbox, options = parse_tools(tools.tools, choice, parallel)
    except InvalidRequest as error:
        raise error.renamed(tools.client_field(error.field)) from None
    grammars = {name: grammar for name, grammar in custom.items() if grammar and name in options.strict}
    check_count("tools (characters of grammars)", sum(len(one.source) for one in grammars.values()), _MAX_GRAMMAR_CHARS)
    return ChatTools(toolbox, replace(options, input_grammars=grammars), frozenset(custom), tools.client_field)


def _apply_choice(tools: ToolList, choice: object) -> object:
    """Return a choice that ``parse_tools`` knows."""
    if isinstance(choice, dict) and choice.get("type") == "allowed_tools":
        choice = _keep_allowed(tools, choice.get("allowed_tools"))
    if choice == "required":
        tools.require_any()
    if isinstance(choice, dict) and choice.get("type") == "custom":
        return {"type": "function", "function": choice.get("custom")}
    return choice


def _keep_allowed(tools: ToolList, allowed: object) -> object:
    field = "tool_choice.allowed_tools"
    if not isinstance(allowed, dict) or not isinstance(allowed.get("tools"), list):
        raise InvalidRequest(field, expected='{"mode": …, "tools": […]}', got=allowed)
    if allowed.get("mode") not in ("auto", "required"):
        raise InvalidRequest(f"{field}.mode", expected="auto or required", got=allowed.get("mode"))
    check_count(f"{field}.tools", len(allowed["tools"]))
    names = set(map(_name_of, allowed["tools"])) - {None}
    if undeclared := names - set(map(_name_of, tools.tools)):
        raise InvalidRequest("tool_choice", expected="the names of some of the tools", got=sorted(map(str, undeclared)))
    tools.keep(lambda tool: _name_of(tool) in names)
    return allowed["mode"]


def _name_of(tool: Any) -> str | None:
    definition = tool.get(tool["type"]) if isinstance(tool, dict) and tool.get("type") in TOOL_TYPES else None
    name = definition.get("name") if isinstance(definition, Mapping) else None
    return name if isinstance(name, str) else None
