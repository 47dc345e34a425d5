"""The YAML reader. PyYAML parses the syntax, and this module builds the values.

Unlike PyYAML's loaders, it bounds size, depth and alias expansion, refuses a repeated key, leaves dates as text, and
records the line and the spelling of each value. As in YAML 1.2, ``010`` is ten and ``1:30`` is text.
Errors never quote a value, which may be a password.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import yaml

from paceline.common.files.text import TextFile, invalid_unicode
from paceline.common.types.errors import quoted

MAX_DEPTH = 32
MAX_ITEMS = 100_001  # of one list or mapping: enough for the largest keys file with its format version
_MAX_NUMBER_CHARS = 100  # anything longer stays text, since converting it takes quadratic time
_TAG_PREFIX = "tag:yaml.org,2002:"
_TYPED_TAGS = {_TAG_PREFIX + name for name in ("null", "bool", "int", "float")}
_TAGS = {None, "!", *_TYPED_TAGS, *(_TAG_PREFIX + name for name in ("str", "timestamp", "seq", "map"))}
_ZERO_PADDED = re.compile(r"[-+]?0[0-9_]+")
_DIGITS = re.compile(r"[-+]?[0-9][0-9.,]{0,100}")
_RESOLVER = yaml.resolver.Resolver()
_CONSTRUCTOR = yaml.constructor.SafeConstructor()


@dataclass(frozen=True, slots=True)
class YamlLimits:
    """Both limits also apply to the document with its aliases expanded."""

    max_bytes: int = 1 << 20
    max_values: int = 100_000


DEFAULT_LIMITS = YamlLimits()


class YamlError(ValueError):
    """YAML that is invalid or exceeds a limit."""


@dataclass(slots=True)
class Node:
    """A value and its origin. Mapping keys are always text."""

    value: dict[str, Node] | list[Node] | str | float | None
    source: str
    line: int = 0  # 0 if the source is not a file
    text: str | None = None  # a scalar as it was written

    @classmethod
    def of(cls, value: Any, source: str) -> Node:
        """Wrap a value that was not read from YAML."""
        if isinstance(value, Mapping):
            return cls({str(key): cls.of(item, source) for key, item in value.items()}, source)
        return cls([cls.of(item, source) for item in value] if isinstance(value, list | tuple) else value, source)

    @property
    def location(self) -> str:
        return f"{self.source}, line {self.line}" if self.line else self.source

    def plain(self, *, as_text: bool = False) -> Any:
        """Return ordinary Python values. With ``as_text``, every scalar is a string, even ``0123``."""
        if isinstance(self.value, dict):
            return {key: item.plain(as_text=as_text) for key, item in self.value.items()}
        if isinstance(self.value, list):
            return [item.plain(as_text=as_text) for item in self.value]
        return self.text if as_text else self.value

    def copy(self, *, keep_lines: bool = True) -> Node:
        value = self.value
        if isinstance(value, dict):
            value = {key: item.copy(keep_lines=keep_lines) for key, item in value.items()}
        elif isinstance(value, list):
            value = [item.copy(keep_lines=keep_lines) for item in value]
        return Node(value, self.source, self.line if keep_lines else 0, self.text)

    def along(self, path: Sequence[str | int]) -> list[Node]:
        """Return this node and its descendants along ``path``, as far as they exist."""
        children: Mapping[Any, Node] = {}
        if isinstance(self.value, dict | list):
            children = self.value if isinstance(self.value, dict) else dict(enumerate(self.value))
        return [self, *children[path[0]].along(path[1:])] if path and path[0] in children else [self]


def read_yaml(file: TextFile, limits: YamlLimits = DEFAULT_LIMITS, *, secret: bool = False) -> Node:
    """Read one document. Raises YamlError, or InvalidRequest if the file is too large.

    Args:
        secret: the mapping keys are credentials, so errors do not quote them either.
    """
    file.limit_size(limits.max_bytes)
    return parse_yaml("".join(file.chunks()), file.name, limits, secret=secret)


def parse_yaml(text: str, source: str, limits: YamlLimits = DEFAULT_LIMITS, *, secret: bool = False) -> Node:
    """Like ``read_yaml``, for text that ``source`` names."""
    if invalid := invalid_unicode(text):
        raise YamlError(f"line {_line_at(text, invalid[0])}: found {invalid[1]}; save the file as UTF-8")
    if yaml.__with_libyaml__:
        # libyaml is over ten times as fast as the Python parsers, ruamel.yaml included. But it refuses the surrogate
        # pairs with which JSON escapes an emoji, and PyYAML's own parser refuses JSON that is indented with tabs.
        with suppress(yaml.YAMLError, UnicodeError):
            return _Builder(yaml.parse(text, yaml.CBaseLoader), source, limits, secret).document()
    try:
        return _Builder(yaml.parse(text, yaml.BaseLoader), source, limits, secret).document()
    except yaml.MarkedYAMLError as error:
        raise YamlError(_describe(error, text, secret)) from None
    except yaml.reader.ReaderError as error:
        raise YamlError(f"line {_line_at(text, error.position)}: found a control character") from None
    except YamlError:
        raise
    except ValueError, OverflowError:  # the scanner passes escapes to chr() unchecked
        line = _line_at(text, max(0, text.find("\\U")))
        raise YamlError(f"line {line} or later: found an invalid escape sequence or directive") from None


def may_be_secret(name: str) -> bool:
    """Whether a mapping key looks less like the name of a setting than like a credential in the wrong place."""
    return re.search(r"@|://|^[sp]k-|\d.*\d.*\d|[^\W_]{20}", name[:200]) is not None


def _line_at(text: str, index: int) -> int:
    return text.count("\n", 0, index) + 1


def _describe(error: yaml.MarkedYAMLError, text: str, secret: bool) -> str:
    mark = error.problem_mark or error.context_mark
    position = f"line {mark.line + 1}, column {mark.column + 1}" if mark else "syntax error"
    if (space := text.find("\N{NO-BREAK SPACE}")) >= 0:  # invisible, and common in text pasted from a web page
        position += f" (there is a no-break space on line {_line_at(text, space)})"
    if mark and text[mark.index : mark.index + 1] == "\t":
        position += " (YAML does not allow a tab there)"
    problem = re.sub(r"'!\S*'", "", ", ".join(filter(None, (error.context, error.problem))))  # a tag may be a password
    return position if secret else f"{position}: {problem}"


def _join_number(node: Node, rest: str) -> bool:
    """Undo YAML's split of ``{limit: 2,000}`` into 2 and the key 000, so that the error is about ``limit``."""
    if not (_DIGITS.fullmatch(node.text or "") and _DIGITS.fullmatch(rest)):
        return False
    node.value = node.text = f"{node.text},{rest}"
    return True


class _Builder:
    """Builds nodes from the parser's events. An alias counts towards the limits as if it were written out."""

    def __init__(self, events: Iterable[Any], source: str, limits: YamlLimits, secret: bool) -> None:
        self._events: Iterator[Any] = iter(events)
        self._source = source
        self._limits = limits
        self._secret = secret
        self._anchors: dict[str, Node] = {}
        self._num_values = 0
        self._num_chars = 0
        self._event: Any = None

    def document(self) -> Node:
        root = None
        for event in self._events:
            self._event = event
            if isinstance(event, yaml.DocumentStartEvent):
                if root is not None:
                    raise self._error("found a second document")
                root = self._node(self._next(), 0)
        return root or Node(None, self._source)

    def _next(self) -> Any:
        self._event = next(self._events)
        return self._event

    def _node(self, event: Any, depth: int) -> Node:
        if isinstance(event, yaml.AliasEvent):
            if event.anchor not in self._anchors:
                raise self._error(
                    "found an alias (*) that is undefined or inside its own anchor; quote it if it is text"
                )
            self._count_tree(self._anchors[event.anchor], depth)
            return replace(self._anchors[event.anchor])  # it gets a line of its own, but shares the children
        if event.tag not in _TAGS:
            raise self._error("found an unsupported tag (!); quote it if it is text")
        node = Node(None, self._source, event.start_mark.line + 1)
        if isinstance(event, yaml.ScalarEvent):
            node.text = self._text(event)
            node.value = self._scalar(event, node.text)
            self._count(depth, len(node.text))
        else:
            self._count(depth, 0)
            node.value = (
                self._mapping(depth + 1) if isinstance(event, yaml.MappingStartEvent) else self._list(depth + 1)
            )
        if event.anchor is not None:
            self._anchors[event.anchor] = node
        return node

    def _text(self, event: Any) -> str:
        text: str = event.value
        if event.style != '"':
            return text
        try:  # JSON escapes a character outside the basic plane as two surrogates
            return text.encode("utf-16", "surrogatepass").decode("utf-16")
        except UnicodeError:
            raise self._error("found half of a surrogate pair") from None

    def _scalar(self, event: Any, text: str) -> Any:
        if len(text) > _MAX_NUMBER_CHARS:
            return text
        tag = event.tag or _RESOLVER.resolve(yaml.ScalarNode, text, event.implicit)
        if tag == _TAG_PREFIX + "int" and _ZERO_PADDED.fullmatch(text):
            return int(text.replace("_", ""))
        if tag in _TYPED_TAGS and ":" not in text:
            with suppress(ValueError, LookupError):  # such as 0b_, which only resembles a number
                return _CONSTRUCTOR.yaml_constructors[tag](_CONSTRUCTOR, yaml.ScalarNode(tag, text))
        return text

    def _list(self, depth: int) -> list[Node]:
        items: list[Node] = []
        while not isinstance(event := self._next(), yaml.SequenceEndEvent):
            self._check_length(len(items))
            items.append(self._node(event, depth))
        return items

    def _mapping(self, depth: int) -> dict[str, Node]:
        entries: dict[str, Node] = {}
        merged: dict[str, Node] = {}
        in_braces = self._event.flow_style
        previous, previous_end = Node(None, self._source), -1
        while not isinstance(event := self._next(), yaml.MappingEndEvent):
            self._check_length(len(entries))
            line = event.start_mark.line + 1
            key = self._key(event, depth)
            node = self._node(self._next(), depth)
            follows_comma = in_braces and event.start_mark.index == previous_end + 1
            if follows_comma and node.text == "" and _join_number(previous, key):
                previous_end = event.end_mark.index
                continue
            previous, previous_end = node, self._event.end_mark.index
            node.line = line
            if key == "<<" and not getattr(event, "style", None):
                merged |= self._merge(node)
            elif key in entries:
                name = "a key" if self._secret or may_be_secret(key) else f"the key {quoted(key)}"
                raise YamlError(f"{name} on line {entries[key].line} is repeated on line {line}; merge or remove one")
            else:
                entries[key] = node
        return merged | entries if merged else entries

    def _key(self, event: Any, depth: int) -> str:
        if isinstance(event, yaml.ScalarEvent) and event.anchor is None and event.tag is None:
            self._num_chars += len(event.value)
            return self._text(event)
        key = self._node(event, depth).text
        if key is None:
            raise self._error("found a list or a mapping as a key; quote it if it is text")
        return key

    def _merge(self, node: Node) -> dict[str, Node]:
        merged: dict[str, Node] = {}
        for part in reversed(node.value) if isinstance(node.value, list) else [node]:  # the first takes precedence
            if not isinstance(part.value, dict):
                raise self._error("only mappings can be merged with <<")
            merged |= part.value
        return merged

    def _count_tree(self, node: Node, depth: int) -> None:
        value = node.value
        self._count(depth, sum(map(len, value)) if isinstance(value, dict) else len(node.text or ""))
        if isinstance(value, dict | list):
            for item in value.values() if isinstance(value, dict) else value:
                self._count_tree(item, depth + 1)

    def _count(self, depth: int, num_chars: int) -> None:
        self._num_values += 1
        self._num_chars += num_chars
        if depth > MAX_DEPTH:
            raise self._error(f"it is nested more than {MAX_DEPTH} levels deep")
        if self._num_values > self._limits.max_values:
            raise self._error(f"it has more than {self._limits.max_values:,} values, counting expanded aliases")
        if self._num_chars > self._limits.max_bytes:
            raise self._error(f"it has more than {self._limits.max_bytes:,} characters, counting expanded aliases")

    def _check_length(self, length: int) -> None:
        if length >= MAX_ITEMS:
            raise self._error(f"a list or mapping has more than {MAX_ITEMS:,} items")

    def _error(self, problem: str) -> YamlError:
        mark = self._event.start_mark
        return YamlError(f"line {mark.line + 1}, column {mark.column + 1}: {problem}")
