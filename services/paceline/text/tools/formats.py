"""Tool-call parsers and writers for each model family, following the vendors' documentation.

A parser passes text through until something looks like a call. If that fails to parse, it is emitted as text.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from paceline.text.tools.scanner import MAX_TEXT_CHARS, NotACall, Parse, Scanner, decode_json_string
from paceline.types.chat import ToolDelta

_MAX_DEPTH = 16  # nesting of Python literals; JSON is only scanned, not parsed

RawCall = tuple[str, str]
"""A tool's name, and its arguments as JSON."""


@dataclass(frozen=True, slots=True)
class Format:
    """A tool-call format.

    Args:
        parse: Parses a whole output.
        write: Serialises calls as the model would.
        signatures: Sets of substrings. A chat template that contains all of one set uses this format.
        markers: The delimiters that may be special tokens.
    """

    parse: Callable[[Scanner], Parse[None]]
    write: Callable[[Sequence[RawCall]], str]
    signatures: tuple[frozenset[str], ...] = ()
    markers: tuple[str, ...] = ()


class ToolCallParser:
    """A streaming tool-call parser for one output.

    Args:
        format_name: A key of ``FORMATS``.
        names: The names of the available tools.
    """

    def __init__(self, format_name: str, names: Collection[str]) -> None:
        self._scanner = Scanner(names)
        self._parser = _parse_all(FORMATS[format_name].parse, self._scanner)
        next(self._parser)

    @property
    def in_arguments(self) -> bool:
        """Whether the output so far ends within the arguments of a call."""
        return self._scanner.in_arguments

    def feed(self, text: str) -> list[ToolDelta]:
        """Parse more output text and return the deltas that are now certain."""
        for char in text:
            self._parser.send(char)
        return self._scanner.drain()

    def finish(self) -> list[ToolDelta]:
        """Signal the end of the output and return the remaining deltas."""
        try:
            self._parser.send("")
        except StopIteration:
            return self._scanner.drain()
        raise AssertionError("the parser expects input after the end of the output")


def _parse_all(parse: Callable[[Scanner], Parse[None]], scanner: Scanner) -> Parse[None]:
    yield from parse(scanner)
    yield from scanner.text_until()
    scanner.emit_pending()


def _try_parse(scanner: Scanner, parse: Callable[[Scanner], Parse[None]]) -> Parse[None]:
    """Try to parse calls. On failure, emit the pending input as text, unless it is the cut-off rest of a list."""
    num_calls = scanner.num_calls
    try:
        yield from parse(scanner)
    except NotACall:
        if scanner.num_calls > num_calls and scanner.needed_more_input:
            scanner.drop_pending()
        scanner.emit_pending()
    else:
        yield from scanner.skip_space()
        scanner.drop_pending()


def _call_object(scanner: Scanner) -> Parse[None]:
    """Parse ``{"name": …, "arguments": {…}}``. Keys may be in any order; ``parameters`` and extra keys are allowed."""
    yield from scanner.expect("{")
    name = ""
    early_arguments = ""  # arguments that precede the name
    called = False
    while True:
        yield from scanner.skip_space()
        key = yield from scanner.string()
        yield from scanner.skip_space()
        yield from scanner.expect(":")
        yield from scanner.skip_space()
        if key == "name" and not called:
            name = yield from scanner.name()
        elif key in {"arguments", "parameters"} and name and not called:
            yield from scanner.arguments(name)
            called = True
        else:
            raw = yield from scanner.value()
            early_arguments = raw if key in {"arguments", "parameters"} else early_arguments
        yield from scanner.skip_space()
        if (yield from scanner.peek()) != ",":
            break
        yield from scanner.take()
    if not called and (yield from scanner.peek()) != "}":
        raise NotACall
    if not called:
        scanner.start_call(name, early_arguments if early_arguments.startswith("{") else "{}")
    yield from _close(scanner, "}")


def _call_array(scanner: Scanner) -> Parse[None]:
    yield from scanner.expect("[")
    while True:
        yield from scanner.skip_space()
        yield from _call_object(scanner)
        yield from scanner.skip_space()
        if (yield from scanner.peek()) != ",":
            break
        yield from scanner.take()
    yield from _close(scanner, "]")


def _close(scanner: Scanner, *markers: str) -> Parse[str]:
    """Consume and return a closing marker, or return "" if the output was cut off just before it."""
    yield from scanner.skip_space()
    found = ""
    try:
        found = yield from scanner.expect(*markers)
    except NotACall:
        if (yield from scanner.peek()):
            raise
    scanner.drop_pending()
    return found


# Hermes, Qwen ---------------------------------------------------------------------------------------------------------


def _parse_hermes(scanner: Scanner) -> Parse[None]:
    """Text, and ``<tool_call>{…}</tool_call>`` any number of times."""

    def call(scanner: Scanner) -> Parse[None]:
        yield from scanner.skip_space()
        yield from _call_object(scanner)
        yield from _close(scanner, "</tool_call>")

    while (yield from scanner.text_until("<tool_call>")):
        yield from _try_parse(scanner, call)


def _write_hermes(calls: Sequence[RawCall]) -> str:
    return "\n".join(f"<tool_call>\n{_as_object(call)}\n</tool_call>" for call in calls)


# Llama 3.x ------------------------------------------------------------------------------------------------------------


def _parse_llama(scanner: Scanner) -> Parse[None]:
    """``{…}; {…}`` or ``[f(a=1), g()]`` alone; after ``<|python_tag|>`` also ``f.call(a=1)``, and text before it."""
    yield from scanner.skip_space()
    if (yield from scanner.peek()) in {"{", "["}:
        yield from _try_parse(scanner, _llama_calls)
    while (yield from scanner.text_until("<|python_tag|>")):
        yield from _try_parse(scanner, _llama_calls)


def _llama_calls(scanner: Scanner) -> Parse[None]:
    yield from scanner.skip_space()
    if (yield from scanner.peek()) == "[":
        yield from scanner.take()
        yield from _python_call(scanner)
        while (yield from _close(scanner, ",", "]")) == ",":
            yield from scanner.skip_space()
            yield from _python_call(scanner)
        return
    while True:
        yield from scanner.skip_space()
        yield from (_call_object if (yield from scanner.peek()) == "{" else _python_call)(scanner)
        yield from scanner.skip_space()
        if (yield from scanner.peek()) != ";":
            return
        yield from scanner.take()


def _python_call(scanner: Scanner) -> Parse[None]:
    """``name(key=value, …)`` or ``name.call(…)``, of literals."""
    name = yield from scanner.word()
    yield from scanner.expect("(")
    arguments: dict[str, Any] = {}
    yield from scanner.skip_space()
    while (yield from scanner.peek()) != ")":
        key = yield from scanner.word()
        yield from scanner.skip_space()
        yield from scanner.expect("=")
        arguments[key] = yield from _literal(scanner)
        yield from scanner.skip_space()
        if (yield from scanner.peek()) != ")":
            yield from scanner.expect(",")
            yield from scanner.skip_space()
    yield from scanner.take()
    scanner.start_call(name.removesuffix(".call"), json.dumps(arguments, ensure_ascii=False))


def _literal(scanner: Scanner, depth: int = 0) -> Parse[Any]:
    yield from scanner.skip_space()
    char = yield from scanner.peek()
    if depth == _MAX_DEPTH or not char:
        raise NotACall
    if char in "\"'":
        return (yield from _quoted(scanner, char))
    if char in "[{":
        return (yield from _container(scanner, depth))
    word = yield from scanner.word()
    if word not in _CONSTANTS and not _NUMBER.fullmatch(word):
        raise NotACall
    if word not in _CONSTANTS and math.isinf(float(word)):  # JSON has no infinity
        raise NotACall
    return _CONSTANTS[word] if word in _CONSTANTS else json.loads(word)


_CONSTANTS = {"True": True, "False": False, "None": None, "true": True, "false": False, "null": None}
_NUMBER = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?(e-?[0-9]+)?")


def _quoted(scanner: Scanner, quote: str) -> Parse[str]:
    """Parse a Python string literal, using JSON's escape rules."""
    yield from scanner.take()
    raw = ""
    while (char := (yield from scanner.take())) != quote:
        if not char or len(raw) > MAX_TEXT_CHARS:
            raise NotACall
        if char == "\\":
            char += yield from scanner.take()
        raw += {"\\'": "'", '"': '\\"'}.get(char) or (json.dumps(char)[1:-1] if char < " " else char)
    return decode_json_string(f'"{raw}"')


def _container(scanner: Scanner, depth: int) -> Parse[Any]:
    items: list[Any] = []
    is_dict = (yield from scanner.take()) == "{"
    end = "}" if is_dict else "]"
    yield from scanner.skip_space()
    while (yield from scanner.peek()) != end:
        item = yield from _literal(scanner, depth + 1)
        if is_dict:
            yield from scanner.skip_space()
            yield from scanner.expect(":")
            item = (str(item), (yield from _literal(scanner, depth + 1)))
        items.append(item)
        yield from scanner.skip_space()
        if (yield from scanner.peek()) != end:
            yield from scanner.expect(",")
            yield from scanner.skip_space()
    yield from scanner.take()
    return dict(items) if is_dict else items


def _write_llama(calls: Sequence[RawCall]) -> str:
    return "; ".join(_as_object(call, "parameters") for call in calls)


# Mistral --------------------------------------------------------------------------------------------------------------


def _parse_mistral(scanner: Scanner) -> Parse[None]:
    """Text, then ``[TOOL_CALLS][{…}, …]``, or ``[TOOL_CALLS]name[ARGS]{…}`` for each call; with ids in newer ones."""

    def calls(scanner: Scanner) -> Parse[None]:
        yield from scanner.skip_space()
        if (yield from scanner.peek()) == "[":
            yield from _call_array(scanner)
            return
        name = yield from scanner.word()
        yield from scanner.skip_space()
        if (yield from scanner.peek()) == "[" and (yield from scanner.expect("[CALL_ID]", "[ARGS]")) == "[CALL_ID]":
            yield from scanner.word()
            yield from scanner.expect("[ARGS]")
        yield from scanner.skip_space()
        yield from scanner.arguments(name)

    while (yield from scanner.text_until("[TOOL_CALLS]")):
        yield from _try_parse(scanner, calls)


def _write_mistral(calls: Sequence[RawCall]) -> str:
    return "[TOOL_CALLS]" + _write_json(calls)


# DeepSeek -------------------------------------------------------------------------------------------------------------

_CALLS, _CALLS_END = "<｜tool▁calls▁begin｜>", "<｜tool▁calls▁end｜>"
_CALL, _SEPARATOR, _CALL_END = "<｜tool▁call▁begin｜>", "<｜tool▁sep｜>", "<｜tool▁call▁end｜>"


def _parse_deepseek(scanner: Scanner) -> Parse[None]:
    """Text, then calls between markers: ``name|{…}`` from V3.1 on, ``function|name`` and fenced JSON before."""

    def call(scanner: Scanner) -> Parse[None]:
        name = yield from scanner.word()
        yield from scanner.expect(_SEPARATOR)
        yield from scanner.skip_space()
        if (yield from scanner.peek()) == "{":
            yield from scanner.arguments(name)
        else:
            name = yield from scanner.word()
            yield from scanner.skip_space()
            yield from scanner.expect("```json")
            yield from scanner.skip_space()
            yield from scanner.arguments(name)
            yield from _close(scanner, "```")
        yield from _close(scanner, _CALL_END)

    def calls(scanner: Scanner) -> Parse[None]:
        yield from scanner.skip_space()
        yield from scanner.expect(_CALL)
        yield from call(scanner)
        while (yield from _close(scanner, _CALL, _CALLS_END)) == _CALL:
            yield from call(scanner)

    while (yield from scanner.text_until(_CALLS)):
        yield from _try_parse(scanner, calls)


def _write_deepseek(calls: Sequence[RawCall]) -> str:
    raw = (f"{_CALL}{name}{_SEPARATOR}{arguments}{_CALL_END}" for name, arguments in calls)
    return _CALLS + "".join(raw) + _CALLS_END


# Generic JSON: for models without a native format, and for grammar-constrained calls ----------------------------------


def _parse_json(scanner: Scanner) -> Parse[None]:
    """Parse ``[{…}, …]`` at the start of the output; anything else is text."""
    yield from scanner.skip_space()
    if (yield from scanner.peek()) == "[":
        yield from _try_parse(scanner, _call_array)


def _write_json(calls: Sequence[RawCall]) -> str:
    return f"[{', '.join(map(_as_object, calls))}]"


def _as_object(call: RawCall, key: str = "arguments") -> str:
    name, arguments = call
    return f'{{"name": "{name}", "{key}": {arguments}}}'


JSON = "json"
FORMATS: Mapping[str, Format] = {
    "deepseek": Format(
        _parse_deepseek, _write_deepseek, (frozenset({_CALLS}),), (_CALLS, _CALLS_END, _CALL, _SEPARATOR, _CALL_END)
    ),
    "hermes": Format(
        _parse_hermes, _write_hermes, (frozenset({"<tool_call>", "arguments"}),), ("<tool_call>", "</tool_call>")
    ),
    "llama": Format(
        _parse_llama,
        _write_llama,
        (frozenset({"<|python_tag|>"}), frozenset({"Environment: ipython", '"parameters": '})),
        ("<|python_tag|>",),
    ),
    "mistral": Format(
        _parse_mistral, _write_mistral, (frozenset({"[TOOL_CALLS]"}),), ("[TOOL_CALLS]", "[CALL_ID]", "[ARGS]")
    ),
    JSON: Format(_parse_json, _write_json),
}
_UNSUPPORTED_MARKERS = ("<function=", "<arg_key>")  # markers of unsupported formats that resemble Hermes


def detect_format(template: str) -> str:
    """Return the name of the tool-call format a chat template uses, falling back to generic JSON."""
    if any(marker in template for marker in _UNSUPPORTED_MARKERS):
        return JSON
    for name, tool_format in FORMATS.items():
        if any(all(marker in template for marker in signatures) for signatures in tool_format.signatures):
            return name
    return JSON


def has_unknown_format(template: str) -> bool:
    """Return whether a chat template handles tools, but in none of the known formats."""
    return detect_format(template) == JSON and re.search(r"\b(tools|tool_calls)\b", template) is not None
