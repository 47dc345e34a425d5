"""Renders random calls, damages one of them, and judges what the parser makes of the result.

A damaged call must come out as the call that was meant, as text, or with arguments that are not valid JSON and stand
in the output as they are. The calls around it must come out unchanged.
"""

import json
import re
from dataclasses import dataclass, replace
from itertools import pairwise

from paceline.common.types.chat import ParsedCall, ParsedText
from paceline.text.tools.formats import FORMATS
from paceline.text.tools.parser import ToolCallParser
from paceline.text.tools.syntax import BareKeys, CallObject, Json, Keywords, Tags, fill

from tests.unit.text.tool_samples import TYPED, canonical, random_arguments

NAMES = ("first", "second", "third")
TOOLS = dict.fromkeys(NAMES, TYPED)
PROSE = "Let me see.\n"
UNDECLARED = "unheard_of"
UNCONVERTED = "\n…"  # separates arguments that were streamed as JSON from the rest
# A value that quotes tags cannot be told from a damaged call, and neither can one that begins with a space.
WORDS = (
    "a",
    "12",
    "true",
    "x y",
    "line\n",
    "tab\t.",
    '"q" x',
    "it's",
    "C:\\new",
    "é漢🎉",
    "<b>",
    "[1]",
    "f(x)",
    "a, b: c",
)
LONG_WORDS = (*WORDS, "long " * 150)
_TAG = re.compile(
    r"\]<\]minimax\[>\[<[^<>]+>|<\|(?:open|close)\|>[^<>]+<\|sep\|>|<(?!b>)[^<>\n]+>|\[[A-Z_]+\]|```(?:json)?"
)


@dataclass(frozen=True)
class Result:
    text: str
    calls: list  # of a name and the text of the arguments
    is_cut: bool  # the last call is incomplete


def read(family, pieces, tools=TOOLS, *, ended_turn=True, **options):
    """Parse a chunked output."""
    parser = ToolCallParser(family, tools, **options)
    deltas = [delta for piece in pieces for delta in parser.feed(piece)]
    deltas += parser.finish() if ended_turn else parser.finish(ended_turn=False)
    text, calls = "", []
    for delta in deltas:
        if isinstance(delta, ParsedText):
            text += delta.text
        elif isinstance(delta, ParsedCall):
            calls.append((delta.name, ""))
        else:
            assert delta.index == len(calls) - 1
            calls[-1] = (calls[-1][0], calls[-1][1] + delta.text)
    return Result(text, calls, parser.in_arguments)


def value_of(arguments):
    """Return the value of a call's arguments, or None if they are not valid JSON."""
    try:
        return json.loads(arguments)
    except ValueError:
        return None


def render(layout, name, arguments):
    """Return one call, without what surrounds all of them."""
    return replace(layout, begin="", end="").write([(name, json.dumps(arguments, ensure_ascii=False))])


def join(layout, calls):
    prose = PROSE if layout.after_prose else ""
    return prose + fill(layout.begin) + fill(layout.separator).join(calls) + fill(layout.end)


# Each kind of damage returns the damaged call, and the arguments that it may still have. None means it does not apply.


def _substitute(rng, text, pattern, replacement):
    matches = list(re.finditer(pattern, text))
    if not matches:
        return None
    match = rng.choice(matches)
    return text[: match.start()] + match.expand(replacement) + text[match.end() :]


def drop_tag(rng, layout, call, arguments):
    takes_line = isinstance(layout.arguments, Tags) and layout.arguments.padding and rng.random() < 0.5
    return _substitute(rng, call, _TAG.pattern if not takes_line else f"(?:{_TAG.pattern})\n?", ""), arguments


def rename_key(rng, layout, call, arguments):
    syntax = layout.arguments
    if isinstance(syntax, CallObject):
        key = rng.choice((syntax.name_key, syntax.arguments_key))
        return call.replace(f'"{key}"', f'"{rng.choice(("args", "input", "function"))}"', 1), arguments
    if isinstance(syntax, Tags) and "text" in arguments and "more" in arguments:  # to one that the call has already
        return re.sub(r"\bmore\b", "text", call), None
    return None, None


def change_quote(rng, layout, call, arguments):
    if isinstance(layout.arguments, Tags):  # the quotes of a string's own text are not syntax
        return _substitute(rng, call, r'( \w+=)"(\w+)"', r"\1'\2'"), arguments
    if isinstance(layout.arguments, BareKeys):
        quote, other = layout.arguments.quote, rng.choice("\"'")
        return rng.choice((_substitute(rng, call, re.escape(quote), other), call.replace(quote, other))), arguments
    return _substitute(rng, call, r'(?<!\\)"', rng.choice(("'", "", "“", '""'))), arguments


def single_quotes(rng, layout, call, arguments):
    if isinstance(layout.arguments, Json | CallObject):
        return call.replace(json.dumps(arguments, ensure_ascii=False), repr(arguments)), arguments
    if isinstance(layout.arguments, Keywords):
        written = ", ".join(f"{key}={value!r}" for key, value in arguments.items())
        return f"{call.partition('(')[0]}({written})", arguments
    return None, None


def drop_last_bracket(rng, layout, call, arguments):
    if isinstance(layout.arguments, Tags):
        return None, None
    return _substitute(rng, call, r"[})](?=[^})]*\Z)", ""), arguments


def add_member(rng, layout, call, arguments):
    if not isinstance(layout.arguments, Json | CallObject):
        return None, None
    raw = json.dumps(arguments, ensure_ascii=False)
    return call.replace(raw, f'{raw}, "path": "src"'), None


def bad_escape(rng, layout, call, arguments):
    if not isinstance(layout.arguments, Json | CallObject | Keywords):
        return None, None
    return _substitute(rng, call, r"C:\\\\new", r"C:\\new\\Users"), None


def undeclare(rng, layout, call, arguments):
    return re.sub("|".join(NAMES), UNDECLARED, call), arguments


DAMAGES = (drop_tag, rename_key, change_quote, single_quotes, drop_last_bracket, add_member, bad_escape, undeclare)


@dataclass(frozen=True)
class Case:
    family: str
    damage: str
    text: str
    calls: list  # of a name and the arguments, which are None if no valid ones are right
    damaged: int


def make_case(rng, family):
    while True:
        layout = rng.choice(FORMATS[family].layouts)
        words = LONG_WORDS if rng.random() < 0.2 else WORDS
        calls = [(name, random_arguments(rng, words)) for name in NAMES[: rng.randint(1, 3)]]
        written = [render(layout, *call) for call in calls]
        index = rng.randrange(len(calls))
        damage = rng.choice((drop_tag, *DAMAGES))
        damaged, arguments = damage(rng, layout, written[index], calls[index][1])
        # After prose, nothing but the start of its first call tells a list of calls from other JSON.
        is_recognisable = index or not layout.after_prose or (damaged or "").startswith('{"name"')
        if damaged not in (None, written[index]) and is_recognisable:
            written[index] = damaged
            calls[index] = (UNDECLARED if damage is undeclare else NAMES[index], arguments)
            return Case(family, damage.__name__, join(layout, written), calls, index)


def check(case, rng, **options):
    """Return what became of the damaged call, or raise AssertionError."""
    text = case.text
    result = read(case.family, [text], **options)
    cuts = [0, *sorted(rng.choices(range(len(text)), k=rng.randrange(len(text) // 2))), len(text)]
    assert read(case.family, [text[start:end] for start, end in pairwise(cuts)], **options) == result, "chunking"

    name, meant = case.calls[case.damaged]
    neighbours = [call for call in case.calls if call[0] != name]
    names = [neighbour for neighbour, _ in neighbours]
    survivors = [(called, value_of(arguments)) for called, arguments in result.calls if called in names]
    assert canonical(survivors) == canonical(neighbours), "a neighbour was lost or changed"

    others = [call for call in result.calls if call[0] not in names]
    if not others:
        assert result.text.removeprefix(PROSE.strip()), "the call vanished"
        return "text"
    assert len(others) == 1, "text became a call"
    ((called, arguments),) = others
    assert called in text, "the name was changed"
    if result.is_cut and result.calls[-1][0] == called:
        return "cut short"
    if (value := value_of(arguments)) is None:
        assert arguments.rpartition(UNCONVERTED)[2] in text, "invalid arguments were changed"
        return "as written"
    if called == UNDECLARED:  # without a schema, the types of unquoted values are unknown
        assert value.keys() == meant.keys(), "wrong call"
    elif not (case.damage == "change_quote" and arguments in text):  # the JSON may be valid with other quotes
        assert canonical(value) == canonical(meant), "wrong call"
    return "right"
