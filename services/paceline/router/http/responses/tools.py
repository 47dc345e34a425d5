"""Converts the tools of the Responses API to those of chat completions, which have no namespaces."""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from paceline.common.types.errors import Described, InvalidRequest, Unsupported, quoted
from paceline.router.chat.tools import IGNORED_TOOL_FIELDS, parse_name
from paceline.router.http.chat_tools import TOOL_TYPES
from paceline.router.http.tool_list import ToolList, refuse_hosted
from paceline.router.http.unknown_fields import FieldFilter
from paceline.router.validation import MAX_ITEMS, check_count, parse_text
from paceline.text.tools.scanner import MAX_NAME_CHARS

SUPPORTED_TYPES = frozenset({*TOOL_TYPES, "namespace"})
_COMMON_FIELDS = {"type", "name", "description", "async"} | IGNORED_TOOL_FIELDS
_FIELDS = {
    "function": _COMMON_FIELDS | {"parameters", "strict"},
    "custom": _COMMON_FIELDS | {"format"},
    "namespace": _COMMON_FIELDS | {"tools"},
}
_MISPLACED_FIELDS = frozenset({"input_schema", "parameters"})
_SEPARATOR = "__"
_DIGEST_CHARS = 8

QualifiedName = tuple[str, str]  # a namespace, which may be empty, and a name


@dataclass(frozen=True, slots=True)
class _Declared:
    origin: str
    name: QualifiedName
    tool: Mapping[str, Any]
    introduction: str = ""  # the namespace's description, on its first tool


class ResponseTools:
    """Flattens a request's tools into ``tools``. The model calls a tool of a namespace ``NAMESPACE__NAME``.

    Args:
        lists: Each list of tools in the request, by its path.
    """

    def __init__(self, lists: Mapping[str, object], tools: ToolList, fields: FieldFilter) -> None:
        self._tools = tools
        self._fields = fields
        declared = self._declarations(lists)
        self._flat_names = _flat_names([entry.name for entry in declared])
        for entry in declared:
            tools.add(entry.origin, self._to_chat_tool(entry))

    @property
    def namespaced(self) -> dict[str, QualifiedName]:
        """The client's name of each tool that the model knows by another."""
        return {flat: name for name, flat in self._flat_names.items() if name[0]}

    def flat_name(self, call: Mapping[str, Any], field: str) -> str:
        """Return the model's name for the tool of an earlier call, which may no longer be declared."""
        name = _qualified_name(call, field)
        return self._flat_names.get(name) or _joined(name)

    def to_chat_choice(self, choice: object) -> object:
        if choice == "required":
            self._tools.require_any()
        if not isinstance(choice, dict) or not isinstance(kind := choice.get("type"), str):
            return choice
        if kind == "allowed_tools":
            return self._allowed_tools(choice)
        if kind not in TOOL_TYPES:
            refuse_hosted("tool_choice.type", kind)
        return self._reference(choice, "tool_choice")

    def _allowed_tools(self, choice: Mapping[str, Any]) -> dict[str, Any]:
        allowed = []
        for field, tool in _entries(choice.get("tools"), "tool_choice.tools"):
            if tool.get("type") in TOOL_TYPES:
                allowed.append(self._reference(tool, field))
            elif tool.get("type") == "namespace":
                members = (flat for name, flat in self._flat_names.items() if name[0] == tool.get("name"))
                allowed += map(_function_named, members)
                check_count("tool_choice.tools", len(allowed))
        if not allowed and choice.get("mode") == "required":
            self._tools.refuse_omitted(lambda _: True)
        return {"type": "allowed_tools", "allowed_tools": {"mode": choice.get("mode"), "tools": allowed}}

    def _reference(self, tool: Mapping[str, Any], field: str) -> dict[str, Any]:
        """A choice may leave out the namespace if only one tool has the name."""
        wanted = _qualified_name(tool, field)
        if wanted not in self._flat_names and not wanted[0]:
            matching = [name for name in self._flat_names if name[1] == wanted[1]]
            wanted = matching[0] if len(matching) == 1 else wanted
        return _function_named(self._flat_names.get(wanted) or _joined(wanted))

    def _declarations(self, lists: Mapping[str, object]) -> list[_Declared]:
        """A later list may repeat a tool, as the results of a tool search do. Its last definition counts."""
        declared: dict[QualifiedName, _Declared] = {}
        for path, tools in lists.items():
            names = set()
            for entry in self._flatten(tools, path):
                if entry.name in names:
                    expected = "unique function names"
                    raise InvalidRequest(path, expected=expected, got=Described(f"{quoted(entry.name[1])} twice"))
                names.add(entry.name)
                declared[entry.name] = entry
                check_count("tools", len(declared), MAX_ITEMS["tools"])
        return list(declared.values())

    def _flatten(self, tools: object, path: str, namespace: str = "", introduction: str = "") -> Iterator[_Declared]:
        for origin, given in _entries(tools, path):
            kind = given.get("type")
            if kind not in (*TOOL_TYPES, "namespace"):
                self._tools.omit(origin, given)
                continue
            tool = self._checked(given, origin)
            name = parse_name(tool["name"], f"{origin}.name")
            if kind != "namespace":
                yield _Declared(origin, (namespace, name), tool, introduction)
                introduction = ""
            elif namespace:
                raise InvalidRequest(f"{origin}.type", expected="function or custom within a namespace", got=kind)
            else:
                description = parse_text(tool.get("description") or "", f"{origin}.description")
                yield from self._flatten(tool.get("tools"), f"{origin}.tools", name, description)

    def _checked(self, tool: Mapping[str, Any], origin: str) -> dict[str, Any]:
        if "function" in tool or "name" not in tool:
            expected = '{"type": "function", "name": …, "parameters": …}'
            raise InvalidRequest(origin, expected=expected, got=tool, hint="this API's tools have no `function` level")
        if tool.get("async") not in (None, False):
            raise Unsupported(f"{origin}.async", got=tool["async"], hint="the model always waits for a tool's result")
        return self._fields.known(tool, _FIELDS[tool["type"]], f"{origin}.", misplaced=_MISPLACED_FIELDS)

    def _to_chat_tool(self, entry: _Declared) -> dict[str, Any]:
        kind = entry.tool["type"]
        definition = {name: value for name, value in entry.tool.items() if name not in ("type", "async")}
        definition["name"] = self._flat_names[entry.name]
        if entry.introduction:
            own = parse_text(definition.get("description") or "", f"{entry.origin}.description")
            definition["description"] = f"About the {entry.name[0]} tools: {entry.introduction}\n\n{own}".rstrip()
        return {"type": kind, kind: definition}


def _entries(tools: object, path: str) -> Iterator[tuple[str, Mapping[str, Any]]]:
    if not isinstance(tools, list) or not all(isinstance(tool, dict) for tool in tools):
        raise InvalidRequest(path, expected="a list of tools", got=tools)
    check_count(path, len(tools), MAX_ITEMS["tools"])
    return ((f"{path}.{index}", tool) for index, tool in enumerate(tools))


def _function_named(name: str) -> dict[str, Any]:
    return {"type": "function", "function": {"name": name}}


def _qualified_name(item: Mapping[str, Any], field: str) -> QualifiedName:
    namespace = parse_name(item["namespace"], f"{field}.namespace") if item.get("namespace") else ""
    return namespace, parse_name(item.get("name"), f"{field}.name")


def _flat_names(names: Sequence[QualifiedName]) -> dict[QualifiedName, str]:
    """Tools outside namespaces keep their names. Any other whose name is taken gets a digest as well."""
    flat_names = {name: name[1] for name in names if not name[0]}
    taken = set(flat_names.values())
    for name in names:
        if name[0]:
            flat = _joined(name)
            flat_names[name] = _with_digest(flat, name) if flat in taken else flat
            taken.add(flat_names[name])
    return flat_names


def _joined(name: QualifiedName) -> str:
    namespace, member = name
    flat = namespace.removesuffix(_SEPARATOR) + _SEPARATOR + member if namespace else member
    return flat if len(flat) <= MAX_NAME_CHARS else _with_digest(flat, name)


def _with_digest(flat: str, name: QualifiedName) -> str:
    """The digest depends only on the tool, so its name is the same in every turn."""
    digest = hashlib.sha256(" ".join(name).encode()).hexdigest()[:_DIGEST_CHARS]
    return f"{flat[: MAX_NAME_CHARS - _DIGEST_CHARS - 1]}_{digest}"
