"""Reads which values a JSON schema allows. Schemas come from clients, so any part may be malformed or cyclic."""

from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property
from itertools import product
from typing import Any
from urllib.parse import unquote

KINDS = ("string", "integer", "number", "boolean", "null", "array", "object")
_KIND_OF_CLASS: dict[type, str] = dict(zip((str, int, float, bool, type(None), list, dict), KINDS, strict=True))
_ALIASES = {cls.__name__: kind for cls, kind in _KIND_OF_CLASS.items()}  # schemas made from Python signatures have them
_COMBINATORS = frozenset({"$ref", "allOf", "anyOf", "oneOf"})
_ANNOTATIONS = frozenset(
    {"$comment", "$defs", "$id", "$schema", "default", "definitions", "deprecated", "description", "discriminator"}
    | {"examples", "readOnly", "title", "writeOnly"}
)
_MAX_DEPTH = 16  # of references and combinators
_MAX_STEPS = 1024  # subschemas visited or combined for one value; references can multiply them
_ENTRIES_PER_STEP = 128

Branch = dict[str, Any]
"""One alternative of a schema: it has a single ``type``, no combinators or annotations, and ``const`` as ``enum``."""


def kind_of(value: object) -> str:
    return _KIND_OF_CLASS[type(value)]


def keyword(schema: Mapping[str, Any], name: str, default: Any) -> Any:
    """Return a keyword's value if it has the class of ``default``."""
    return schema[name] if type(schema.get(name)) is type(default) else default


def resolve(reference: object, root: Any) -> Any:
    """Return the target of a local reference, or None."""
    if isinstance(reference, str) and (reference == "#" or reference.startswith("#/")):
        with suppress(LookupError, TypeError, ValueError):
            for step in unquote(reference).split("/")[1:]:
                key = step.replace("~1", "/").replace("~0", "~")  # the escapes of a JSON pointer
                root = root[int(key) if isinstance(root, list) else key]
            return root
    return None


def _cost(schema: Mapping[str, Any]) -> int:
    entries = sum(len(value) if isinstance(value, list | dict) else 1 for value in schema.values())
    return 1 + entries // _ENTRIES_PER_STEP


class ValueType:
    """The alternatives of a schema within ``root``. One that allows nothing is read as allowing anything."""

    def __init__(self, schema: Any, root: Any) -> None:
        self._root = root
        self.steps = 0
        self._children: dict[str | int | None, ValueType] = {}
        self.exact = True
        """Whether every value that fits a branch fits the schema."""
        branches = [branch for flat in self._flatten(schema) for branch in self._by_kind(flat)]
        self.exact &= bool(branches)
        self.branches: list[Branch] = branches or self._by_kind({})
        self.kinds = frozenset(branch["type"] for branch in self.branches)

    @cached_property
    def keys(self) -> frozenset[str]:
        return frozenset(key for branch in self.branches for key in keyword(branch, "properties", {}))

    def admits(self, value: object) -> bool:
        """Return whether a value has an allowed type, and is listed if there is a list."""
        kinds = {kind_of(value)}
        if "integer" in kinds:
            kinds.add("number")
        return any(branch["type"] in kinds and value in branch.get("enum", [value]) for branch in self.branches)

    def lists(self, text: str) -> bool:
        return any(text in branch.get("enum", ()) for branch in self.branches)

    def member(self, key: str) -> ValueType:
        objects = [branch for branch in self.branches if branch["type"] == "object"]
        if key in self.keys:
            return self._child(key, [keyword(branch, "properties", {}).get(key, False) for branch in objects])
        return self._child(None, [branch.get("additionalProperties", True) for branch in objects])

    def element(self, index: int) -> ValueType:
        arrays = []  # for each branch, the schemas of its first elements and then that of all others
        for branch in self.branches:
            if branch["type"] == "array":
                older_prefix = keyword(branch, "items", [])  # before draft 2020-12, a list of items was the prefix
                prefix = keyword(branch, "prefixItems", older_prefix)
                arrays.append([*prefix, keyword(branch, "items", {})])
        index = min(index, max(map(len, arrays), default=0))  # later elements share one child
        return self._child(index, [schemas[min(index, len(schemas) - 1)] for schemas in arrays])

    def _child(self, place: str | int | None, schemas: list[Any]) -> ValueType:
        if place not in self._children:
            self._children[place] = ValueType({"anyOf": schemas}, self._root)
        return self._children[place]

    def _flatten(self, schema: Any, depth: int = 0) -> list[Branch]:
        self.steps += _cost(schema) if isinstance(schema, Mapping) else 1
        if isinstance(schema, bool):
            return [{}] if schema else []
        if not isinstance(schema, Mapping) or depth > _MAX_DEPTH:
            self.exact = False
            return [{}]
        ignored = _COMBINATORS | _ANNOTATIONS | {"const", "nullable"}
        own = {name: value for name, value in schema.items() if name not in ignored and not name.startswith("x-")}
        flat = [self._merge(own, {"enum": [schema["const"]]}) if "const" in schema else own]
        for factor in self._factors(schema):
            options: list[Branch] = []
            for part in factor:
                options += self._flatten(part, depth + 1)
                if self.steps > _MAX_STEPS:
                    self.exact = False
                    return [own]
            if factor is schema.get("oneOf"):
                self.exact &= self._are_disjoint(options)
            # The product is charged before it is built, because it can be huge.
            left_cost = len(options) * sum(map(_cost, flat))
            right_cost = (len(flat) - 1) * sum(map(_cost, options))
            self.steps += max(left_cost, right_cost)
            if self.steps > 2 * _MAX_STEPS:
                self.exact = False
                return [own]
            flat = [self._merge(left, right) for left, right in product(flat, options)]
        return [*flat, {"type": "null"}] if schema.get("nullable") is True else flat

    def _factors(self, schema: Mapping[str, Any]) -> list[list[Any]]:
        """Return lists of alternatives. A value must fit one alternative of every list."""
        factors = [[part] for part in keyword(schema, "allOf", [])]
        factors.extend(keyword(schema, name, []) for name in ("anyOf", "oneOf") if name in schema)
        if "$ref" in schema:
            factors.append([resolve(schema["$ref"], self._root)])
        return factors

    def _are_disjoint(self, options: list[Branch]) -> bool:
        kinds = [branch["type"].replace("integer", "number") for flat in options for branch in self._by_kind(flat)]
        return len(kinds) == len(set(kinds))

    def _merge(self, left: Branch, right: Branch) -> Branch:
        self.exact &= all(left[name] == right[name] for name in left.keys() & right.keys())
        for one, other in ((left, right), (right, left)):
            self.exact &= not ("additionalProperties" in one and "properties" in other)
        merged = left | right
        if "properties" in merged:
            merged["properties"] = keyword(left, "properties", {}) | keyword(right, "properties", {})
        if "required" in left and "required" in right:
            names = keyword(left, "required", []) + keyword(right, "required", [])
            merged["required"] = list(dict.fromkeys(map(str, names)))
        return merged

    @staticmethod
    def _by_kind(flat: Branch) -> list[Branch]:
        names = _type_names(flat)
        if "enum" not in flat:
            return [flat | {"type": kind} for kind in KINDS if kind in names]
        if "number" in names:
            names.add("integer")
        branches = []
        for kind in KINDS:
            values = [value for value in keyword(flat, "enum", []) if kind_of(value) == kind]
            if values and kind in names:
                branches.append(flat | {"type": kind, "enum": values})
        return branches


def _type_names(flat: Branch) -> set[str]:
    """Return the types that a schema declares, or else those that its keywords imply."""
    if "type" in flat:
        declared = flat["type"] if isinstance(flat["type"], list) else [flat["type"]]
        names = {str(name).lower() for name in declared}
        return {_ALIASES.get(name, name) for name in names}
    if "properties" in flat:
        return {"object"}
    if "items" in flat:
        return {"array"}
    return set(KINDS)
