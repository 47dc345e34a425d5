"""Loading and validation of configuration. Unknown keys and malformed values fail at start-up.

A service takes ``--config FILE`` (YAML) and ``--set key=value`` overrides. In both, ``${NAME}`` expands to an
environment variable, so neither has to contain a password. A relative path to an input file is looked up in the
working directory, then in the folder of the configuration file that names it.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar, get_args

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from paceline.config.aliases import rename_keys
from paceline.config.base import StrictConfig
from paceline.config.strict_yaml import YamlError, load_yaml
from paceline.types.errors import InvalidRequest, quoted

_MAX_DEPTH = 4  # of nested groups and lists
_INPUT_KEYS = ("_file", "checkpoint")  # endings of the keys that name something to read
_CREDENTIALS = re.compile(r"://|:.*@|password=", re.DOTALL)
_HIDDEN = "<hidden, as it may contain a password>"

ConfigT = TypeVar("ConfigT", bound=StrictConfig)


def parse(kind: type[ConfigT], values: Mapping[str, Any], *, source: str = "configuration") -> ConfigT:
    """Rename deprecated keys and validate. Raises InvalidRequest naming the first invalid field."""
    try:
        return kind.model_validate(rename_keys(kind.alias_scope, values))
    except ValidationError as error:
        first = error.errors()[0]
        field = ".".join(str(part) for part in first["loc"]) or source
        hint = f"in {source}"
        if first["type"] == "extra_forbidden":
            if "@" in field or "://" in field:  # a comma in a YAML flow mapping turns the rest of a URL into a key
                field = _HIDDEN
            names = ", ".join(sorted(_parent_group(kind, first["loc"]).model_fields))
            raise InvalidRequest(field, expected=f"a known field ({names})", got=field, hint=hint) from None
        if first["type"] == "missing":
            raise InvalidRequest(field, expected="a value", got=None, hint=hint) from None
        raise InvalidRequest(
            field, expected=_expected(first), got=_without_credentials(first["input"]), hint=hint
        ) from None


def _without_credentials(value: object) -> object:
    """Return a value that an error may quote. A URL given in the wrong place must not reveal its password."""
    return _HIDDEN if _CREDENTIALS.search(quoted(value)) else value


_TYPE_NAMES = {
    "int": "a whole number", "float": "a number", "finite": "a number", "decimal": "a number", "bool": "true or false",
    "string": "text", "tuple": "a list", "list": "a list", "dict": "a group of fields", "model": "a group of fields",
}  # fmt: skip
_BOUNDS = {"greater_than_equal": ("ge", "{} or more"), "greater_than": ("gt", "more than {}"),
           "less_than_equal": ("le", "{} at most"), "less_than": ("lt", "less than {}")}  # fmt: skip


def _expected(error: ErrorDetails) -> str:
    """Describe the valid values of a field, in the wording of Paceline's other errors."""
    kind, context = error["type"], error.get("ctx", {})
    if kind in _BOUNDS:
        bound, template = _BOUNDS[kind]
        return template.format(f"{context[bound]:g}")
    if kind == "string_pattern_mismatch":
        alternatives = re.fullmatch(r"\^\(([\w|]+)\)(\??)\$", context["pattern"])
        if alternatives is None:
            return f"text of the form {context['pattern']}"
        return " or ".join([*alternatives[1].split("|"), *(["nothing"] if alternatives[2] else [])])
    if kind == "literal_error":
        return str(context["expected"])
    return _TYPE_NAMES.get(kind.partition("_")[0]) or error["msg"].removeprefix("Input should be ").removeprefix(
        "Value error, "
    )


def load(kind: type[ConfigT], path: str | None, overrides: Sequence[str] = (), *, option: str = "--config") -> ConfigT:
    """Read a YAML file, if any, and apply ``dotted.key=yaml-value`` overrides.

    Raises InvalidRequest for an invalid field, or for an unreadable file, which it reports under the flag ``option``.
    """
    values = _locate_inputs(_read_file(path, option), Path(path).parent) if path else {}
    keys = []
    for override in overrides:
        key, separator, text = override.partition("=")
        if not separator or not key or "://" in key:
            raise InvalidRequest("--set", expected="KEY=VALUE", got=_without_credentials(override))
        set_nested(values, key.split("."), _parse_override(override, text))
        keys.append(key)
    try:
        return parse(kind, expand_env(values), source=path or "the command line")
    except InvalidRequest as error:
        field = f"{error.field}."
        if error.hint == f"in {path}" and any(field.startswith(f"{key}.") or key.startswith(field) for key in keys):
            hint = "in the command line"
            raise InvalidRequest(error.field, expected=error.expected, got=error.got, hint=hint) from error
        raise


def _locate_inputs(values: dict[str, Any], folder: Path, depth: int = 0) -> dict[str, Any]:
    """Rewrite the relative paths of inputs that exist in ``folder`` but not in the working directory."""
    located = dict(values)
    for key, value in values.items():
        if isinstance(value, dict) and depth < _MAX_DEPTH:
            located[key] = _locate_inputs(value, folder, depth + 1)
        elif isinstance(value, str) and value and str(key).endswith(_INPUT_KEYS):
            beside = os.path.abspath(folder / value)
            located[key] = beside if not os.path.exists(value) and os.path.exists(beside) else value
    return located


def expand_env(values: Mapping[str, Any], environment: Mapping[str, str] = os.environ) -> dict[str, Any]:
    """Replace ``${NAME}`` in every string. Raises InvalidRequest for an unset variable."""

    def expand(value: Any, path: tuple[str, ...]) -> Any:
        if len(path) > _MAX_DEPTH:  # YAML anchors can form cycles
            return value
        if isinstance(value, Mapping):
            return {key: expand(item, (*path, str(key))) for key, item in value.items()}
        if isinstance(value, list):
            return [expand(item, (*path, str(index))) for index, item in enumerate(value)]
        try:
            return re.sub(r"\$\{(\w+)\}", lambda name: environment[name[1]], value) if isinstance(value, str) else value
        except KeyError as error:
            raise InvalidRequest(".".join(path), expected="a variable that is set", got=error.args[0]) from None

    return dict(expand(values, ()))


def field_help(kind: type[StrictConfig]) -> str:
    """List every field on a line of its own, with dotted name, description and default."""
    return "\n".join(_field_lines(kind(), ""))


def _field_lines(defaults: StrictConfig, prefix: str) -> Iterator[str]:
    for name, field in type(defaults).model_fields.items():
        default = getattr(defaults, name)
        if isinstance(default, StrictConfig):
            yield f"  {prefix}{name}  {field.description or 'a group of fields'}"
            yield from _field_lines(default, f"{prefix}{name}.")
        else:
            yield f"  {prefix}{name}  {' '.join((field.description or '').split())} [{json.dumps(default)}]"


def _parent_group(group: type[StrictConfig], location: Sequence[int | str]) -> type[StrictConfig]:
    """Find the schema that contains a possibly unknown field, looking through lists and optional groups."""
    for part in location[:-1]:
        if part in group.model_fields:
            annotation = group.model_fields[str(part)].annotation
            kinds = (arg for arg in (annotation, *get_args(annotation)) if isinstance(arg, type))
            group = next((kind for kind in kinds if issubclass(kind, StrictConfig)), group)
    return group


def _parse_override(override: str, text: str) -> object:
    if re.fullmatch(r"\S+:", text):  # YAML would read `fake:` as a mapping
        return text
    try:
        return load_yaml(text)
    except YamlError as error:
        raise InvalidRequest(
            "--set", expected="KEY=VALUE with a YAML value", got=override.partition("=")[0], hint=str(error)
        ) from error


def _read_file(path: str, option: str) -> dict[str, Any]:
    try:
        values = load_yaml(Path(path).read_text(encoding="utf-8"))
    except (OSError, UnicodeDecodeError) as error:
        raise InvalidRequest(option, expected="a readable YAML file", got=path, hint=str(error)) from error
    except YamlError as error:
        raise InvalidRequest(option, expected="valid YAML", got=path, hint=str(error)) from error
    if values is None:
        return {}
    if not isinstance(values, dict):
        raise InvalidRequest(option, expected="a YAML mapping", got=type(values).__name__, hint=f"in {path}")
    return values


def set_nested(values: dict[str, Any], keys: list[str], value: object) -> None:
    """Set a nested key. Raises InvalidRequest if a parent key is not a group."""
    for key in keys[:-1]:
        inner = values.setdefault(key, {})
        if not isinstance(inner, dict):
            raise InvalidRequest("--set", expected=f"{key} to be a group of fields", got=_without_credentials(inner))
        values = inner
    values[keys[-1]] = value
