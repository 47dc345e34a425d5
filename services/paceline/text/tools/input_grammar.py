"""Compiles the grammar of a custom tool's input into one terminal.

The grammar cannot be embedded as it is. Most formats escape the input as a JSON string, and llguidance's lexer never
backtracks, so a lexeme such as ``/.*/`` would swallow the backslash of the next escape, or the start of a closing tag.
A single lexeme has neither problem. It must be regular, so left and right recursion become loops, and other recursion
is unrolled to a bounded depth.
"""

from functools import cache, partial

from paceline.common.types.errors import quoted
from paceline.common.types.params import Grammar, GrammarKind
from paceline.text.lark import embed
from paceline.text.tools.input_regex import BadGrammar, whole_regex
from paceline.text.tools.lark_syntax import Choice, Item, LarkGrammar, Regex, Repeat, parse_lark
from paceline.text.tools.rules import Rules

MAX_DEPTH = 32
_MAX_UNROLLED_CHARS = 16_384  # a large recursive grammar gets fewer levels
_START = "start"


class InputGrammar:
    """A regex or a Lark grammar. The constructor raises BadGrammar."""

    def __init__(self, grammar: Grammar) -> None:
        is_lark = grammar.kind is GrammarKind.LARK
        lark = parse_lark(grammar.source) if is_lark else LarkGrammar({_START: ((Regex(grammar.source),),)})
        self._ignored = lark.ignored
        self._source = lark.definitions
        self._definitions: dict[str, Choice] = {}  # each after those that it needs, except within a cycle
        self._visited: set[str] = set()
        try:
            self._visit((*lark.ignored, (_START,)))
        except RecursionError:
            raise BadGrammar("its rules are nested too deeply") from None
        self.terminal(Rules((), {}), in_json=False)  # reports the remaining errors

    def terminal(self, rules: Rules, *, in_json: bool) -> str:
        """Return a terminal for the input as it is, or as it is escaped between the quotes of a JSON string."""
        level = _Level(rules, self._ignored, in_json=in_json)
        limit = rules.size + _MAX_UNROLLED_CHARS
        for _ in range(MAX_DEPTH):
            before = dict(level.terminals)
            for name, choice in self._definitions.items():
                level.define(name, choice)
            if level.terminals == before or (rules.size > limit and _START in level.terminals):
                break
        if _START not in level.terminals:
            raise BadGrammar("no input satisfies it")
        return level.terminals[_START]

    def json_string(self, rules: Rules) -> str:
        """Return a terminal for the input as a JSON string, with its quotes."""
        return rules.terminal(rf'"\"" {self.terminal(rules, in_json=True)} "\""')

    def _visit(self, choice: Choice) -> None:
        for item in (item for sequence in choice for item in sequence):
            if isinstance(item, Repeat):
                self._visit(item.choice)
            elif isinstance(item, str) and item not in self._visited:
                if item not in self._source:
                    raise BadGrammar(f"{quoted(item)} is not defined")
                self._visited.add(item)
                self._visit(self._source[item])
                self._definitions[item] = _with_loops(item, self._source[item])


class _Level:
    """Defines each name in terms of the latest terminals. An expression is empty if nothing matches it yet."""

    def __init__(self, rules: Rules, ignored: Choice, *, in_json: bool) -> None:
        self.terminals: dict[str, str] = {}
        self._rules = rules
        self._ignored = ignored
        self._whole_regex = cache(partial(whole_regex, in_json=in_json))

    def define(self, name: str, choice: Choice) -> None:
        ignored = "" if _is_terminal(name) else self._choice(self._ignored, "")
        if body := self._choice(choice, ignored and self._rules.terminal(f"({ignored})*")):
            self.terminals[name] = self._rules.terminal(body)

    def _choice(self, choice: Choice, ignored: str) -> str:
        sequences = ([self._item(item, ignored) for item in sequence] for sequence in choice)
        return " | ".join(" ".join(sequence) or '""' for sequence in sequences if all(sequence))

    def _item(self, item: Item, ignored: str) -> str:
        if isinstance(item, Repeat):
            if body := self._choice(item.choice, ignored):
                return f"({body}){item.operator}"
            return '""' if item.operator.startswith(("?", "*", "{0")) else ""
        if isinstance(item, Regex):
            lexeme = self._rules.terminal(embed(Grammar(GrammarKind.REGEX, f"({self._whole_regex(item.source)})")))
        elif not (lexeme := self.terminals.get(item, "")) or not _is_terminal(item):
            return lexeme
        return f"{lexeme} {ignored}".rstrip()


def _is_terminal(name: str) -> bool:
    return name.lstrip("_")[:1].isupper()


def _with_loops(name: str, choice: Choice) -> Choice:
    """Rewrite ``x: x A | B x | x C x | D`` as ``x: B* D A* (C B* D A*)*``."""
    groups: dict[tuple[bool, bool], Choice] = {}
    for sequence in choice:
        is_left = sequence[:1] == (name,)
        rest = sequence[is_left:]
        is_right = rest[-1:] == (name,)
        groups[is_left, is_right] = (*groups.get((is_left, is_right), ()), rest[: len(rest) - is_right])

    def loop(sequences: Choice) -> tuple[Item, ...]:
        return (Repeat(sequences, "*"),) if sequences else ()

    if groups.keys() == {(False, False)}:
        return choice
    prefixes, suffixes = groups.get((False, True), ()), groups.get((True, False), ())
    operand = (*loop(prefixes), Repeat(groups.get((False, False), ())), *loop(suffixes))
    infixes = groups.get((True, True), ())
    return ((*operand, *loop(((Repeat(infixes), *operand),) if infixes else ())),)
