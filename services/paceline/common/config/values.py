"""Interprets YAML nodes by a schema, which says whether ``1.10`` is a number and whether an empty value is null."""

import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin

from pydantic import BaseModel

from paceline.common.files.strict_yaml import MAX_DEPTH, Node
from paceline.common.files.text import escaped
from paceline.common.types.errors import Described, InvalidRequest

_PATH_KEYS = ("folder", "_file", "checkpoint", "anchors")  # endings of the keys that name a path
_DOTTED_THOUSANDS = re.compile(r"\s*[-+]?0*[1-9]\d*\.000\s*")  # other digits after the point fail as a fraction


class Mistake(NamedTuple):
    path: tuple[str | int, ...]
    expected: str
    got: object


class Override(NamedTuple):
    key: str  # dotted
    node: Node


def flatten(group: Node, prefix: str = "") -> Iterator[Override]:
    """Yield an override for each field, so that a file overrides single fields rather than whole groups."""
    for key, node in group.value.items() if isinstance(group.value, dict) else ():
        if isinstance(node.value, dict):
            yield from flatten(node, f"{prefix}{key}.")
        else:
            yield Override(prefix + key, node)


def overridden(root: Node, schema: type[BaseModel], overrides: Iterable[Override]) -> Node:
    """Return a copy of ``root`` with values replaced in order. Raises InvalidRequest if a parent is not a group."""
    root = root.copy()
    for key, node in overrides:
        (*parents, name), annotation = _split_key(schema, key)
        if not _is_empty_section(node, annotation):
            _group_for(node, root, parents)[name] = node.copy()
    return root


def _group_for(node: Node, root: Node, path: Sequence[str]) -> dict[str, Node]:
    """Find or create the group at ``path``. An error in a group is attributed to its latest override, ``node``."""
    entries = root.value
    assert isinstance(entries, dict)
    for name in path:
        inner = entries[name].value if name in entries else None
        if not isinstance(inner, dict | None):
            expected = f"{escaped(name)} to be a group of fields"
            got = Described("a single value or a list")
            raise InvalidRequest("--set", expected=expected, got=got, hint=f"in {node.location}")
        inner = inner or {}
        entries[name] = Node(inner, node.source, node.line)
        entries = inner
    return entries


def to_values(node: Node, annotation: Any) -> Any:
    """Return Python values, with numbers as they were written where text is expected, and without empty sections."""
    if isinstance(node.value, dict):
        values, never_blank = {}, _never_blank(annotation)
        for key, item in node.value.items():
            if item.text == "" and key in never_blank:
                values[key] = ""  # for ``find_mistakes``
            elif item.text == "" and _may_be_empty_text(annotation, key, in_file=bool(item.line)):
                values[key] = ""  # YAML reads it as null
            elif not _is_empty_section(item, kind := _child(annotation, key)):
                values[key] = to_values(item, kind)
        return values
    if isinstance(node.value, list):
        return [to_values(item, _child(annotation, "")) for item in node.value]
    return _scalar_value(node, annotation)


def _scalar_value(node: Node, annotation: Any) -> Any:
    if node.text is None or node.value is None:
        return node.value
    for kind in _alternatives(annotation):
        if get_origin(kind) is Literal and node.text.lower() in get_args(kind):
            return node.text.lower()
        if kind is str and not isinstance(node.value, bool):  # `folder: off` is an error, not a folder of that name
            return node.text
        if kind is int and _DOTTED_THOUSANDS.fullmatch(node.text):  # for ``find_mistakes``
            return node.text
    return node.value


def find_mistakes(value: Any, annotation: Any, path: tuple[str | int, ...] = ()) -> Iterator[Mistake]:
    """Yield the values that validation would give a meaning that their author is unlikely to have intended."""
    if isinstance(value, Mapping):
        never_blank = _never_blank(annotation)
        for key, item in value.items():
            if item == "" and key in never_blank:
                yield Mistake((*path, key), "a value, or the field left out", item)
            yield from find_mistakes(item, _child(annotation, key), (*path, key))
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from find_mistakes(item, _child(annotation, ""), (*path, index))
    else:
        yield from _scalar_mistakes(value, annotation, path)


def _scalar_mistakes(value: Any, annotation: Any, path: tuple[str | int, ...]) -> Iterator[Mistake]:
    if isinstance(value, bool):  # `off` would be a limit of 0
        kinds = _alternatives(annotation)
        if bool not in kinds and any(kind in (int, float, Decimal) for kind in kinds):
            yield Mistake(path, "a whole number" if int in kinds else "a number", value)
    elif isinstance(value, str) and _DOTTED_THOUSANDS.fullmatch(value):
        kinds = _alternatives(annotation)
        if int in kinds and float not in kinds:
            yield Mistake(path, "a whole number without a point or thousands separators", value)
    elif isinstance(value, str) and path and _is_unnameable_path(path[-1], value):
        yield Mistake(path, f"a path in the locale's encoding, {sys.getfilesystemencoding()}", value)


def _never_blank(annotation: Any) -> list[str]:
    return [name for kind in _alternatives(annotation) for name in getattr(kind, "never_blank", ())]


def _may_be_empty_text(annotation: Any, key: str, *, in_file: bool) -> bool:
    """Whether a field's help gives empty text a meaning, or ``--set`` restores an empty default.

    Any other blank is a mistake: it would lift a rule's condition, or listen on every address.
    """
    for kind in _alternatives(annotation):
        if is_model(kind) and (field := kind.model_fields.get(key)):
            is_described = "empty" in (field.description or "").lower()
            if field.default == "":
                return is_described or not in_file
            return is_described and field.annotation is str
    return False


def _is_unnameable_path(key: str | int, value: str) -> bool:
    """A configuration file is Unicode, but file names have the locale's encoding."""
    if not str(key).endswith(_PATH_KEYS) or sys.getfilesystemencoding() == "utf-8":
        return False
    try:
        os.fsencode(value)
    except UnicodeEncodeError:
        return True
    return False


def _split_key(schema: type[BaseModel], key: str) -> tuple[list[str], Any]:
    """Split a key at its dots, except within the name of a mapping's entry, such as the tenant ``north.eu``."""
    path: list[str] = []
    annotation: Any = schema
    while True:
        is_mapping = any(get_origin(kind) is dict for kind in _alternatives(annotation))
        name, dot, key = (key, "", "") if is_mapping or len(path) == MAX_DEPTH else key.partition(".")
        path.append(name)
        annotation = _child(annotation, name)
        if not dot:
            return path, annotation


def _alternatives(annotation: Any) -> tuple[Any, ...]:
    if get_origin(annotation) is Annotated:
        return _alternatives(get_args(annotation)[0])
    if get_origin(annotation) in (Union, UnionType):
        return tuple(kind for member in get_args(annotation) for kind in _alternatives(member))
    return (annotation,)


def is_model(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, BaseModel)


def _child(annotation: Any, key: str) -> Any:
    """Return the annotation of a field, a mapping's value or a list's item; Any if there is no such thing."""
    for kind in _alternatives(annotation):
        if is_model(kind) and key in kind.model_fields:
            return kind.model_fields[key].annotation
        if get_origin(kind) is dict:
            return get_args(kind)[1]
        if get_origin(kind) is tuple and not key:
            return get_args(kind)[0]
    return Any


def _is_empty_section(node: Node, annotation: Any) -> bool:
    """Whether a group, mapping or list is left empty, and null has no meaning of its own there."""
    if node.value is not None or NoneType in (kinds := _alternatives(annotation)):
        return False
    return any(is_model(kind) or get_origin(kind) in (dict, tuple) for kind in kinds)
