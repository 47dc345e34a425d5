"""Loading and validation of configuration. Unknown keys and malformed values fail at start-up.

A service takes ``--config FILE`` (YAML) and ``--set key=value`` overrides. In both, ``${NAME}`` expands to an
environment variable, so neither has to contain a password. A relative path to an input file is looked up in the
working directory, then in the folder of the configuration file that names it.
"""

import json
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, get_args

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from paceline.common.config.base import StrictConfig
from paceline.common.config.expectations import describe_expected
from paceline.common.config.spelling import misspelt
from paceline.common.config.unknown_keys import Scope
from paceline.common.config.values import Override, find_mistakes, overridden, to_values
from paceline.common.files.strict_yaml import Node, YamlError, may_be_secret, parse_yaml, read_yaml
from paceline.common.files.text import escaped, open_text
from paceline.common.types.errors import Described, InvalidRequest, kind_of, quoted

COMMAND_LINE = "the command line"
_INPUT_KEYS = ("_file", "checkpoint", "chat_template")  # endings of the keys that name something to read
_CREDENTIALS = re.compile(r"://|:.*@|password=|bearer |\b[sp]k-", re.DOTALL | re.IGNORECASE)
_SECRET_FIELDS = re.compile(r"headers|webhook|redis$|api_keys|token_file")  # a secret may be pasted for a file's name
_HIDDEN = Described("<hidden, as it may contain a password>")
_MAX_LISTED_FIELDS = 20

_Path = Sequence[str | int]
_Locate = Callable[[_Path], str]  # says where the value at a path was given


def load[ConfigT: StrictConfig](
    kind: type[ConfigT], path: str | None, overrides: Sequence[str] = (), *, option: str = "--config"
) -> ConfigT:
    """Read a YAML file, if any, and apply ``dotted.key=yaml-value`` overrides.

    Raises InvalidRequest for an invalid field, or for an unreadable file, which it reports under the flag ``option``.
    """
    return build(kind, read_config(path, option), map(parse_override, overrides))


def read_config(path: str | None, option: str = "--config") -> Node:
    """Return the mapping in a YAML file, which is empty without a file. Raises InvalidRequest."""
    if not path:
        return Node({}, COMMAND_LINE)
    try:
        with open_text(Path(path), option, "a readable YAML file") as file:
            root = read_yaml(file)
    except YamlError as error:
        raise InvalidRequest(option, problem=f"{quoted(path)} is not valid YAML: {error}") from error
    if not isinstance(root.value, dict | None):
        raise InvalidRequest(option, expected="a YAML mapping", got=kind_of(root.value), hint=f"in {root.location}")
    _locate_inputs(root, Path(path).parent)
    return Node(root.value or {}, root.source)


def parse_override(override: str) -> Override:
    """Parse the argument of ``--set``. Raises InvalidRequest."""
    key, separator, text = override.partition("=")
    if not separator or not key or "://" in key:
        raise InvalidRequest("--set", expected="KEY=VALUE", got=_without_credentials(override))
    if not text.strip():
        return Override(key, Node(None, COMMAND_LINE, text=""))
    if re.fullmatch(r"\S+:", text):  # YAML would read `fake:` as a mapping
        return Override(key, Node(text, COMMAND_LINE))
    try:
        return Override(key, parse_yaml(text, COMMAND_LINE).copy(keep_lines=False))
    except YamlError as error:
        raise InvalidRequest("--set", problem=f"the value of {quoted(key)} is not valid YAML: {error}") from error


def build[ConfigT: StrictConfig](
    kind: type[ConfigT], root: Node, overrides: Iterable[Override] = (), *, scope: Scope | None = None
) -> ConfigT:
    """Apply overrides in order, expand variables and validate. Raises InvalidRequest with the value's origin.

    Args:
        scope: The settings to suggest for an unknown key, if there are more than those of ``kind``.
    """
    root = overridden(root, kind, overrides)

    def locate(path: _Path) -> str:
        return root.along(path)[-1].location

    values = _expand(to_values(root, kind), (), os.environ, locate)
    return _validate(kind, values, root.source, locate, scope)


def parse[ConfigT: StrictConfig](
    kind: type[ConfigT], values: Mapping[str, Any], *, source: str = "configuration"
) -> ConfigT:
    """Validate. Raises InvalidRequest naming the first invalid field."""
    return _validate(kind, values, source, lambda _: source)


def _validate[ConfigT: StrictConfig](
    kind: type[ConfigT], values: Mapping[str, Any], source: str, locate: _Locate, scope: Scope | None = None
) -> ConfigT:
    for path, expected, got in find_mistakes(values, kind):
        raise InvalidRequest(_known_field_name(kind, path), expected=expected, got=got, hint=f"in {locate(path)}")
    try:
        return kind.model_validate(values)
    except ValidationError as error:
        first = _first_error(error)
        field = _known_field_name(kind, first["loc"]) or source
        hint = f"in {locate(first['loc'])}"
        if first["type"] == "extra_forbidden":
            raise _unknown_key(field, first, kind, scope or Scope({"": kind}), hint) from None
        if first["type"] == "missing":
            raise InvalidRequest(field, expected="a value", got=None, hint=hint) from None
        if first["type"] == "value_error":  # our own validators raise whole sentences
            raise InvalidRequest(field, problem=str(first["ctx"]["error"]), hint=hint) from None
        is_secret = first["input"] and _SECRET_FIELDS.search(field)
        got = _HIDDEN if is_secret else _without_credentials(first["input"])
        raise InvalidRequest(field, expected=describe_expected(first), got=got, hint=hint) from None


def _unknown_key(field: str, error: ErrorDetails, kind: type[StrictConfig], scope: Scope, where: str) -> InvalidRequest:
    *parents, name = map(str, error["loc"])
    unknown = [name]
    value = error["input"]
    while isinstance(value, Mapping) and value:  # the keys in an unknown group show which one was meant
        key, value = next(iter(value.items()))
        unknown.append(str(key))
    siblings = _parent_group(kind, error["loc"]).model_fields
    # A suggestion repeats the user's path, in which there may be a secret.
    question = scope.suggestion(() if field == _HIDDEN else parents, unknown, siblings)
    if question:
        return InvalidRequest(field, expected="a known field", got=field, hint=f"{where}; {question}")
    if len(siblings) > _MAX_LISTED_FIELDS:
        return InvalidRequest(field, expected="a known field", got=field, hint=f"{where}; see docs/configuration.md")
    return InvalidRequest(field, expected=f"a known field ({', '.join(sorted(siblings))})", got=field, hint=where)


def _first_error(error: ValidationError) -> ErrorDetails:
    first, *others = error.errors()
    if first["type"] == "missing":  # a misspelt name is both missing and unknown, and the latter says more
        return next((other for other in others if other["type"] == "extra_forbidden"), first)
    return first


def _known_field_name(kind: type[StrictConfig], path: _Path) -> str:
    """Name a field of the schema even below a key that resembles a secret, as many model ids do."""
    name = _field_name(path)
    if name == _HIDDEN and path[-1] in _parent_group(kind, path).model_fields:
        parts = ["*" if may_be_secret(part) else escaped(part) for part in map(str, path)]
        return ".".join(parts)
    return name


def _field_name(path: _Path) -> str:
    """An unknown key may be a secret: the rest of a URL after a comma in a flow mapping, or a line of a keys file."""
    name = ".".join(map(str, path))
    hidden = "@" in name or any(may_be_secret(part) for part in path if isinstance(part, str))
    return _HIDDEN if hidden else escaped(name)


def _without_credentials(value: object) -> object:
    """Return a value that an error may quote. A URL given in the wrong place must not reveal its password."""
    if isinstance(value, Mapping):
        for key in map(str, value):
            if may_be_secret(key) or _SECRET_FIELDS.search(key):
                return _HIDDEN
    return _HIDDEN if _CREDENTIALS.search(quoted(value)) else value


def _locate_inputs(group: Node, folder: Path) -> None:
    """Rewrite the relative paths of inputs that exist in ``folder`` but not in the working directory."""
    if not isinstance(group.value, dict):
        return
    for key, node in group.value.items():
        if isinstance(node.value, str) and node.value and key.endswith(_INPUT_KEYS):
            beside = os.path.abspath(folder / node.value)
            if not os.path.exists(node.value) and os.path.exists(beside):
                node.value = beside
                node.text = beside
        _locate_inputs(node, folder)


def expand_env(values: Mapping[str, Any], environment: Mapping[str, str] = os.environ) -> dict[str, Any]:
    """Replace ``${NAME}`` in every string. Raises InvalidRequest for an unset variable."""
    return dict(_expand(values, (), environment, lambda _: "the configuration"))


def expand_variables(text: str, environment: Mapping[str, str] = os.environ) -> str:
    """Replace ``${NAME}``. Raises KeyError for an unset variable."""
    return re.sub(r"\$\{(\w+)\}", lambda name: environment[name[1]], text)


def _expand(value: Any, path: _Path, environment: Mapping[str, str], locate: _Locate) -> Any:
    if isinstance(value, Mapping):
        return {key: _expand(item, (*path, key), environment, locate) for key, item in value.items()}
    if isinstance(value, list):
        return [_expand(item, (*path, index), environment, locate) for index, item in enumerate(value)]
    if not isinstance(value, str):
        return value
    try:
        return expand_variables(value, environment)
    except KeyError as error:
        problem = f"the environment variable {quoted(error.args[0])} is not set"
        hint = f"set it, or remove it from {locate(path)}"
        if similar := misspelt(error.args[0], environment):
            hint += f"; did you mean {escaped(similar)}?"
        raise InvalidRequest(_field_name(path), problem=problem, hint=hint) from None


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
            description = " ".join((field.description or "").split())
            yield f"  {prefix}{name}  {description} [{json.dumps(default)}]"


def _parent_group(group: type[StrictConfig], location: Sequence[int | str]) -> type[StrictConfig]:
    """Find the schema that contains a possibly unknown field, looking through lists and optional groups."""
    for part in location[:-1]:
        if part in group.model_fields:
            annotation = group.model_fields[str(part)].annotation
            kinds = (arg for arg in (annotation, *get_args(annotation)) if isinstance(arg, type))
            group = next((kind for kind in kinds if issubclass(kind, StrictConfig)), group)
    return group
