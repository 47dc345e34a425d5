"""Parses the Lark grammar of a custom tool. llguidance does not expose its own parser."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field

from paceline.common.types.errors import quoted
from paceline.text.tools.input_regex import BadGrammar, literal_regex


@dataclass(frozen=True, slots=True)
class Regex:
    source: str


@dataclass(frozen=True, slots=True)
class Repeat:
    choice: Choice
    operator: str = ""  # as in a regex; empty for a plain group


type Item = Regex | Repeat | str  # a string names a rule or a terminal
type Choice = tuple[tuple[Item, ...], ...]  # alternatives, each a sequence


@dataclass(slots=True)
class LarkGrammar:
    definitions: dict[str, Choice] = field(default_factory=dict)
    ignored: Choice = ()


_TOKEN = re.compile(
    r"""(?P<skipped>[ \t\r]+|(?://|\#)[^\n]*|\n(?=(?:\s|(?://|\#)[^\n]*+)*+\|)\s*)
    |"(?:\\.|[^"\\\n])*"i?|/(?:\\.|[^/\\])+/[imslux]*|%?[A-Za-z_](?:\w|-(?!>))*|\{[\d ,]+\}|-?\d+|->|\.\.|\n\s*|.""",
    re.VERBOSE | re.DOTALL,
)
_NAME = re.compile(r"[A-Za-z_][\w-]*")
_COUNTS = re.compile(r"\{(\d*)(,?)(\d*)\}")
_END = "\n"
_MAX_NESTING = 30
_DECIMAL = r"[0-9]+\.[0-9]*|\.[0-9]+"
_FLOAT = rf"[0-9]+[eE][+-]?[0-9]+|({_DECIMAL})([eE][+-]?[0-9]+)?"
_COMMON: Mapping[str, str] = {
    "DIGIT": "[0-9]",
    "HEXDIGIT": "[0-9A-Fa-f]",
    "INT": "[0-9]+",
    "SIGNED_INT": "[+-]?[0-9]+",
    "DECIMAL": _DECIMAL,
    "FLOAT": _FLOAT,
    "SIGNED_FLOAT": f"[+-]?({_FLOAT})",
    "NUMBER": f"{_FLOAT}|[0-9]+",
    "SIGNED_NUMBER": f"[+-]?({_FLOAT}|[0-9]+)",
    "ESCAPED_STRING": r'"([^"\\\n]|\\.)*"',
    "LCASE_LETTER": "[a-z]",
    "UCASE_LETTER": "[A-Z]",
    "LETTER": "[A-Za-z]",
    "WORD": "[A-Za-z]+",
    "CNAME": "[A-Za-z_][A-Za-z0-9_]*",
    "WS_INLINE": r"[ \t]+",
    "WS": r"[ \t\f\r\n]+",
    "CR": r"\r",
    "LF": r"\n",
    "NEWLINE": r"(\r?\n)+",
    "SH_COMMENT": r"#[^\n]*",
    "CPP_COMMENT": r"//[^\n]*",
    "C_COMMENT": r"/\*([^*]|\*+[^*/])*\*+/",
    "SQL_COMMENT": r"--[^\n]*",
}


def parse_lark(source: str) -> LarkGrammar:
    """Raises BadGrammar."""
    return _Parser(source).parse()


class _Parser:
    def __init__(self, source: str) -> None:
        tokens = (match[0] for match in _TOKEN.finditer(source + _END) if not match["skipped"])
        self._unread = [_END if token[0] == _END else token for token in tokens][::-1]
        self._grammar = LarkGrammar()

    def parse(self) -> LarkGrammar:
        while self._unread:
            if self._accept("%import"):
                self._import()
            elif self._accept("%ignore"):
                self._grammar.ignored += self._choice()
            elif self._next != _END:
                self._definition()
            self._expect(_END)
        return self._grammar

    def _definition(self) -> None:
        while self._accept("?", "!"):  # these, priorities and aliases only shape the parse tree
            pass
        name = self._name()
        if self._accept("."):
            self._number()
        self._expect(":")
        self._define(name, self._choice())

    def _import(self) -> None:
        self._expect("common")
        if self._accept("("):
            names = [self._name()]
            while self._accept(","):
                names.append(self._name())
            self._expect(")")
        else:
            self._expect(".")
            names = [self._name()]
        for name in names:
            if name not in _COMMON:
                raise BadGrammar(f"common.{name} is not a known terminal")
            self._define(self._name() if self._accept("->") else name, ((Regex(_COMMON[name]),),))

    def _define(self, name: str, choice: Choice) -> None:
        if self._grammar.definitions.setdefault(name, choice) != choice:
            raise BadGrammar(f"{quoted(name)} is defined twice")

    def _choice(self, depth: int = 0) -> Choice:
        if depth > _MAX_NESTING:
            raise BadGrammar(f"it has more than {_MAX_NESTING} nested groups")
        alternatives: list[list[Item]] = [[]]
        while self._next not in (_END, ")", "]"):
            if self._accept("|"):
                alternatives.append([])
            elif self._accept("->"):
                self._name()
            else:
                item, operator = self._atom(depth), self._operator()
                alternatives[-1].append(Repeat(((item,),), operator) if operator else item)
        return tuple(map(tuple, alternatives))

    def _atom(self, depth: int) -> Item:
        if bracket := self._accept("(", "["):
            choice = self._choice(depth + 1)
            self._expect(")" if bracket == "(" else "]")
            return Repeat(choice, "" if bracket == "(" else "?")
        if self._next[0] == "/" and len(self._next) > 1:
            regex, _, flags = self._unread.pop()[1:].rpartition("/")
            return Regex(f"(?{flags}){regex}" if flags else regex)
        if self._next[0] != '"':
            return self._name()
        flags, text = "(?i)" if self._next[-1] == "i" else "", self._string()
        if not self._accept(".."):
            return Regex(flags + text)
        return Regex(f"[{text}-{self._string()}]")

    def _operator(self) -> str:
        if counts := _COUNTS.fullmatch(self._next.replace(" ", "")):
            self._unread.pop()
            return f"{{{counts[1] or 0}{counts[2]}{counts[3]}}}"
        if not self._accept("~"):
            return self._accept("?", "*", "+")
        least = self._number()
        return f"{{{least},{self._number() if self._accept('..') else least}}}"

    def _string(self) -> str:
        """Read a string literal, and return its regex."""
        text = re.sub(r"\\(x|.)", lambda match: r"\u00" if match[1] == "x" else match[0], self._next.removesuffix("i"))
        try:
            value = json.loads(text, strict=False).encode().decode()
        except ValueError, AttributeError:
            raise self._unexpected("a string") from None
        self._unread.pop()
        return literal_regex(value)

    def _name(self) -> str:
        if not _NAME.fullmatch(self._next):
            raise self._unexpected("a name")
        return self._unread.pop()

    def _number(self) -> str:
        if not self._next.removeprefix("-").isdecimal():
            raise self._unexpected("a number")
        return self._unread.pop()

    @property
    def _next(self) -> str:
        return self._unread[-1] if self._unread else _END

    def _accept(self, *tokens: str) -> str:
        return self._unread.pop() if self._unread and self._next in tokens else ""

    def _expect(self, token: str) -> None:
        if not self._accept(token):
            raise self._unexpected("the end of the line" if token == _END else quoted(token))

    def _unexpected(self, expected: str) -> BadGrammar:
        return BadGrammar(f"it has {quoted(self._next)} where {expected} must be")
