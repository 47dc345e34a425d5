"""Prompt templates: text with slots, constrained random numbers and alternative phrasings.

A template file holds blocks separated by blank lines. Lines that start with `#` are comments. Within a block:

- `= a=3..12; b=5..50:5; k=2|4|8; c:=a*b; c<200` draws numbers (from a range, a range with a step, or a list), computes
  others, and states conditions. The draws are repeated until all conditions hold.
- Consecutive `~ sentence` lines are shuffled.
- Of consecutive `? sentence` lines, one is chosen.
- Any other line is a sentence. Sentences are joined with spaces, and `\\n` inserts a line break.

In a sentence, `[one|another|]` chooses a phrasing, `{a}` inserts a number, `{A}` a person, and `{fruit}` or `{fruit2}`
an entry of the word list `fruit`. A form may follow a dot (`{A.he}`, `{k.times}`, `{fruit.one}`; see `word_lists`).
Entries may contain slots themselves. The result depends only on the template and the random generator.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from random import Random

from paceline.training.prompts.arithmetic import Value, evaluate
from paceline.training.prompts.mixing import shuffled
from paceline.training.prompts.word_lists import WordLists, fix_article, number_form, numeral, person_form

_SLOT = re.compile(r"\{([A-Za-z][a-z_]*)(\d*)(?:\.(\w+))?\}")
_CHOICE = re.compile(r"\[([^\[\]]*\|[^\[\]]*)\]")
_RANGE_RULE = re.compile(r"([a-z])=(-?\d+)\.\.(-?\d+)(?::(\d+))?")
_LIST_RULE = re.compile(r"([a-z])=(-?\d+(?:\|-?\d+)*)")
_FORMULA_RULE = re.compile(r"([a-z]):=(.+)")
_MAX_ATTEMPTS = 5_000
_MAX_DEPTH = 4

NumberRule = Callable[[Random, dict[str, Value]], bool]


@dataclass(frozen=True)
class Template:
    """One block of a template file: its number rules, and its sentences with their marks ('', '~' or '?')."""

    rules: tuple[NumberRule, ...]
    sentences: tuple[tuple[str, str], ...]

    def fill(self, rng: Random, words: WordLists, *, spell: bool = False) -> str:
        """Fill every slot. With `spell`, small numbers in running text are written as words.

        Raises ValueError if the conditions cannot be met or a slot names an unknown list.
        """
        filler = _SlotFiller(rng, words, self._numbers(rng), spell)
        parts = (filler.expand(sentence).strip(" ") for sentence in _arrange(self.sentences, rng))
        text = " ".join(part[:1].upper() + part[1:] for part in parts if part)
        return text.replace(".m..", ".m.").replace("\\n ", "\n").replace("\\n", "\n")

    def _numbers(self, rng: Random) -> dict[str, Value]:
        for _ in range(_MAX_ATTEMPTS):
            numbers: dict[str, Value] = {}
            if all(rule(rng, numbers) for rule in self.rules):
                return numbers
        raise ValueError(f"no numbers meet the conditions of the template {self.sentences[0][1]!r}")


def read_templates(text: str) -> list[Template]:
    """Parse a template file. Raises ValueError if a block has no sentence."""
    kept = "\n".join(line.rstrip() for line in text.splitlines() if not line.startswith("#"))
    return [_parse_template(block) for block in re.split(r"\n{2,}", kept.strip("\n"))]


def fill_templates(
    rng: Random, templates: Sequence[Template], words: WordLists, *, spell_probability: float = 0.0
) -> Iterator[str]:
    """Yield filled templates endlessly, using each template once per shuffled pass."""
    while True:
        for template in shuffled(rng, templates):
            yield template.fill(rng, words, spell=rng.random() < spell_probability)


def _parse_template(block: str) -> Template:
    rules: list[NumberRule] = []
    sentences: list[tuple[str, str]] = []
    for line in block.splitlines():
        mark, rest = line[:2], line[2:]
        if mark == "= ":
            rules += [_parse_rule(part.strip()) for part in rest.split(";")]
        else:
            sentences.append((mark[0], rest) if mark in ("~ ", "? ") else ("", line))
    if not sentences:
        raise ValueError(f"a template without a sentence: {block!r}")
    return Template(tuple(rules), tuple(sentences))


def _parse_rule(part: str) -> NumberRule:
    if match := _RANGE_RULE.fullmatch(part):
        name, low, high, step = match[1], int(match[2]), int(match[3]), int(match[4] or 1)
        return lambda rng, numbers: _assign(numbers, name, rng.randrange(low, high + 1, step))
    if match := _LIST_RULE.fullmatch(part):
        picked, values = match[1], [int(value) for value in match[2].split("|")]
        return lambda rng, numbers: _assign(numbers, picked, rng.choice(values))
    if match := _FORMULA_RULE.fullmatch(part):
        computed, formula = match[1], match[2]
        return lambda _, numbers: _assign(numbers, computed, evaluate(formula, numbers))
    return lambda _, numbers: bool(evaluate(part, numbers))


def _assign(numbers: dict[str, Value], name: str, value: Value) -> bool:
    numbers[name] = value
    return True


def _arrange(sentences: Sequence[tuple[str, str]], rng: Random) -> list[str]:
    arranged: list[str] = []
    for mark, lines in groupby(sentences, key=lambda sentence: sentence[0]):
        group = [text for _, text in lines]
        if mark == "?":
            arranged.append(rng.choice(group))
        elif mark == "~":
            arranged += shuffled(rng, group)
        else:  # shuffling a single sentence advances the generator, which the seeded output depends on
            arranged += [shuffled(rng, [text])[0] for text in group]
    return arranged


class _SlotFiller:
    """Fills the slots of one text. A repeated slot keeps its value, and different slots get different entries."""

    def __init__(self, rng: Random, words: WordLists, numbers: dict[str, Value], spell: bool) -> None:
        self._rng = rng
        self._words = words
        self._numbers = numbers
        self._spell = spell
        self._bound: dict[str, str] = {}

    def expand(self, text: str, depth: int = 0) -> str:
        if depth > _MAX_DEPTH:
            raise ValueError(f"word lists are nested too deeply at {text!r}")
        while _CHOICE.search(text):
            text = _CHOICE.sub(lambda match: self._rng.choice(match[1].split("|")), text)
            text = re.sub(r" +(?= |[.,?;](?: |$))", "", text)  # spaces left by an empty phrasing
        pieces: list[str] = []
        offset = 0
        for match in _SLOT.finditer(text):
            pieces.append(text[offset : match.start()])
            value = self._value(match, text, depth)
            pieces[-1] = fix_article(pieces[-1], value)
            pieces.append(value[:1].upper() + value[1:] if _starts_sentence("".join(pieces)) else value)
            offset = match.end()
        return "".join(pieces) + text[offset:]

    def _value(self, match: re.Match[str], text: str, depth: int) -> str:
        name, index, form = match[1], match[2], match[3] or ""
        if name in self._numbers and not index:
            number = self._numbers[name]
            return number_form(number, form) if form else numeral(number, self._spell and _in_running_text(text, match))
        if len(name) == 1 and name.isupper():
            return person_form(self._entry("person", name), form)
        return self.expand(self._words.form(self._entry(name, name + index), form), depth + 1)

    def _entry(self, list_name: str, key: str) -> str:
        if key not in self._bound:
            taken = set(self._bound.values())
            self._bound[key] = self._words.draw(list_name, self._rng, taken)
        return self._bound[key]


def _starts_sentence(before: str) -> bool:
    """Return whether a sentence starts after this text. `a.m. ` does not end one."""
    return before.endswith((". ", "? ", "! ")) and not before.endswith(".m. ")


def _in_running_text(text: str, match: re.Match[str]) -> bool:
    """Return whether a number slot is in running text, and not in a formula, a price or a measure with a symbol."""
    before, after = text[: match.start()], text[match.end() :]
    return (
        not before.endswith((*"$-+*/=(^:.€£#", " : "))
        and not after.startswith(" : ")
        and (not after or after[0] in " ,.?;-" or after.startswith("\\n"))
    )
