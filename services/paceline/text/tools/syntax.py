"""The terms in which a tool-call format is described, and how calls are written in it.

Delimiters are given as patterns: literal text with these additions.

- ``$name`` is the tool, ``$index`` the call's position from 0, ``$number`` from 1, and ``$id`` any word.
- ``$key`` is an argument's name and ``$type`` the label of its type.
- A gap stands for optional whitespace. It is a newline, or a ``~``, which is not written, and any spaces after either.

The parser also allows whitespace between any two patterns.
"""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from paceline.text.tools.value_types import kind_of

RawCall = tuple[str, str]
"""A tool's name, and its arguments as JSON."""

_PLACEHOLDER = r"\$(?:name|index|number|id|key|type)"
_PART = re.compile(rf"({_PLACEHOLDER}|[~\n]+ *)")
_MARKER = re.compile(r"<[^<>\[\s$]+>|<\w+=|\[[A-Z_]+\]")


def split_pattern(pattern: str) -> list[str]:
    """Split a pattern into literal text, placeholders and gaps."""
    return [part for part in _PART.split(pattern) if part]


def is_gap(part: str) -> bool:
    return part[0] in "~\n"


def fill(pattern: str, **values: object) -> str:
    return re.sub(_PLACEHOLDER, lambda match: str(values[match[0][1:]]), pattern.replace("~", ""))


def to_json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)


@dataclass(frozen=True)
class Json:
    """Arguments are a JSON object."""


@dataclass(frozen=True)
class CallObject:
    """One JSON object holds both the name and the arguments."""

    name_key: str = "name"
    arguments_key: str = "arguments"
    first: str = ""  # a pattern for the members before the name

    @property
    def argument_keys(self) -> tuple[str, ...]:
        """The keys under which models put the arguments."""
        return self.arguments_key, "arguments", "parameters"

    @property
    def head(self) -> str:
        return f'{{{self.first}"{self.name_key}": "$name", "{self.arguments_key}": '


@dataclass(frozen=True)
class Keywords:
    """Arguments are Python's ``(key=literal, …)``."""

    bare_quotes: bool = False  # the family's chat template does not escape quotes within strings

    def write(self, arguments: Mapping[str, Any]) -> str:
        return f"({', '.join(f'{key}={to_json(value)}' for key, value in arguments.items())})"


@dataclass(frozen=True)
class BareKeys:
    """Arguments are like compact JSON, with sorted, unquoted keys, and unescaped strings between two ``quote``."""

    quote: str

    def write(self, value: Any) -> str:
        if isinstance(value, dict):
            return "{" + ",".join(f"{key}:{self.write(value[key])}" for key in sorted(value, key=str.lower)) + "}"
        if isinstance(value, list):
            return f"[{','.join(map(self.write, value))}]"
        return f"{self.quote}{value}{self.quote}" if isinstance(value, str) else to_json(value)


@dataclass(frozen=True)
class Tags:
    """Each argument stands between two tags. Strings are unquoted and unescaped, and other values are JSON."""

    opening: str
    closing: str
    end: str  # follows the last argument
    after: str = "\n"  # the gap after each argument
    padding: str = ""  # on both sides of a value, and not part of it
    labels: Mapping[str, str] = field(default_factory=dict)  # the ``$type`` of each JSON type
    python: bool = False  # values may also be written as Python prints them
    item: str = ""  # if set, objects and arrays are nested tags, and this is the key of an array's elements

    def write(self, arguments: Mapping[str, Any]) -> str:
        return self._members(arguments) + self.end

    def _members(self, container: Any) -> str:
        written = []
        for key, value in container.items() if isinstance(container, dict) else ((self.item, x) for x in container):
            if self.item and isinstance(value, dict | list):
                text = self._members(value)
            else:
                text = value if isinstance(value, str) else to_json(value)
            opening = fill(self.opening, key=key, type=self.labels.get(kind_of(value)))
            written.append(opening + self.padding + text + self.padding + fill(self.closing + self.after, key=key))
        return "".join(written)


@dataclass(frozen=True)
class Layout:
    """One way to write calls: ``begin``, then ``call``, arguments and ``call_end`` for each call, then ``end``."""

    call: str = ""
    arguments: Json | CallObject | Keywords | BareKeys | Tags = Json()
    call_end: str = ""
    begin: str = ""
    separator: str = ""
    end: str = ""
    # Without a marker of its own, a layout applies either only at the start of the output, or only after prose.
    leading: bool = False
    after_prose: bool = False
    parse_only: bool = False  # grammars do not offer it

    @cached_property
    def trigger(self) -> str:
        """The literal text with which the calls begin."""
        return "" if self.leading else split_pattern((self.begin or self.call).lstrip())[0]

    @property
    def is_marked(self) -> bool:
        """Whether a marker says that calls follow, so that they cannot be an ordinary answer."""
        return not (self.leading or self.after_prose)

    @property
    def marks_each_call(self) -> bool:
        """Whether each call begins with a marker. Otherwise the calls are the elements of a list."""
        return bool(self.call.strip()) and not self.call.startswith(("{", "$"))

    @property
    def is_wrapped(self) -> bool:
        """Whether the arguments are a member of a JSON object."""
        return self.around_arguments[1].startswith("}")

    @property
    def around_arguments(self) -> tuple[str, str]:
        """The patterns of a call before and after its arguments."""
        if isinstance(self.arguments, CallObject):
            return self.call + self.arguments.head, "}" + self.call_end
        return self.call, self.call_end

    def write(self, calls: Sequence[RawCall]) -> str:
        head, tail = self.around_arguments
        written = (
            fill(head, name=name, index=index, number=index + 1, id=index) + self._write_arguments(raw) + fill(tail)
            for index, (name, raw) in enumerate(calls)
        )
        return fill(self.begin) + fill(self.separator).join(written) + fill(self.end)

    def _write_arguments(self, raw: str) -> str:
        if isinstance(self.arguments, Json | CallObject):
            return raw
        try:
            if isinstance(arguments := json.loads(raw), dict):
                return self.arguments.write(arguments).encode(errors="backslashreplace").decode()
        except ValueError, RecursionError:
            pass
        return self.arguments.write({"arguments": raw})  # a history may hold a call that was cut short


@dataclass(frozen=True)
class Framing:
    """What surrounds text in a model's turn. Grammars must allow it; the reasoning splitter removes it."""

    answer: tuple[str, str]  # around text without calls
    preamble: tuple[str, str]  # around text before calls
    end: str = ""
    prompt_may_open: bool = False  # every turn has a text block, whose header may be in the prompt


class Format:
    """A model family's tool-call format.

    Args:
        layouts: The parser tries them in order. Calls are written in the first.
        signatures: A chat template that contains all the substrings of one signature uses this format.
        unless: A regex that is found in templates that only resemble this format's.
        tokens: Parts of delimiters that may be special tokens, other than ``<tags>`` and ``[TAGS]``.
        stops: Markers that may follow the calls. Grammars omit them, since they are normally EOS tokens.
    """

    def __init__(
        self,
        *layouts: Layout,
        signatures: Sequence[Sequence[str]] = (),
        unless: str = "",
        tokens: Sequence[str] = (),
        stops: Sequence[str] = (),
        framing: Framing | None = None,
    ) -> None:
        self.layouts = layouts
        self.stops = stops
        self.framing = framing
        self.openers = tuple(dict.fromkeys(layout.trigger for layout in layouts if layout.is_marked))
        """The markers with which calls begin."""
        self.escapes_strings = not isinstance(layouts[0].arguments, Tags | BareKeys)
        self._signatures = signatures
        self._unless = unless
        fields = (value for layout in layouts for part in (layout, layout.arguments) for value in vars(part).values())
        patterns = " ".join(value for value in fields if isinstance(value, str))
        self.markers = tuple(dict.fromkeys([*_MARKER.findall(patterns), *tokens]))
        """The delimiters, and parts of them, that may be special tokens."""

    def alternatives(self, first: Layout) -> list[Layout]:
        """Return the layouts of the calls that may follow the ``begin`` of a layout, starting with itself."""
        return [first, *(layout for layout in self.layouts if layout.begin == first.begin and layout is not first)]

    def write(self, calls: Sequence[RawCall]) -> str:
        """Serialise calls as the model would."""
        return self.layouts[0].write(calls)

    def is_used_by(self, template: str) -> bool:
        signed = any(all(text in template for text in signature) for signature in self._signatures)
        return signed and not (self._unless and re.search(self._unless, template))
