"""The grammar of a whole output: free reasoning, within a budget if there is one, and then the answer.

As one grammar covers the output, drafts that cross the end of the reasoning need no special handling. A budget counts
tokens, so its rules are written in token ids. The sets of tokens at each choice are disjoint, since llguidance does not
follow two that overlap.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Protocol

from paceline.common.types.params import Grammar, GrammarKind
from paceline.text.lark import ANYTHING, embed, escape, literal
from paceline.text.reasoning import Block, ReasoningMarkers, pieces
from paceline.text.tools.formats import JSON

CLOSING_SENTENCE = "\n\nI have thought enough, so I will respond now."
"""Ends reasoning that has used its budget. After an end marker in mid-sentence, models go on reasoning."""


class Vocabulary(Protocol):
    def encode_continuation(self, text: str) -> list[int]: ...

    def tokens_ending_with(self, token: int) -> Sequence[int]: ...


def end_openers(markers: ReasoningMarkers, vocabulary: Vocabulary) -> Sequence[int]:
    """Return the tokens that can begin the end marker. As plain text, it may share one with the text before it."""
    first = vocabulary.encode_continuation(markers.end)[:1]
    return first if not first or first[0] in markers.token_ids.values() else vocabulary.tokens_ending_with(first[0])


@dataclass(frozen=True, slots=True)
class Budget:
    """A limit on reasoning tokens, with the tokens that enforce it."""

    num_tokens: int
    closing: Sequence[int]  # the closing sentence, and the end marker with its whitespace
    start: Sequence[int]
    end: Sequence[int]
    end_openers: Sequence[int]
    spaces: Sequence[int]  # may precede the start marker

    @classmethod
    def of(cls, num_tokens: int, markers: ReasoningMarkers, vocabulary: Vocabulary) -> Budget:
        encode = vocabulary.encode_continuation
        ending = CLOSING_SENTENCE + markers.before_end + markers.end + markers.after_end
        closing = encode(ending + markers.next_message)
        start, end = encode(markers.start), encode(markers.end)
        spaces = {token for space in ("\n", "\n\n", " ") for token in encode(space)}
        if markers.next_message in markers.token_ids:  # some templates leave it to the model
            spaces.add(markers.token_ids[markers.next_message])
        return cls(num_tokens, closing, start, end, end_openers(markers, vocabulary), sorted(spaces - {start[0]}))


@dataclass(frozen=True, slots=True)
class OutputGrammar:
    """Builds the grammar of one request.

    Args:
        answer: The grammar of what follows the reasoning.
        tool_format: The format of the calls that the output may have, if any.
    """

    markers: ReasoningMarkers
    block: Block
    answer: Grammar | None
    budget: Budget | None
    eos: Sequence[int]
    tool_format: str | None = None

    def build(self) -> Grammar | None:
        may_reason = self.block not in (Block.CLOSED, Block.ANSWERING)
        if self.answer is not None and (may_reason or self._frames_answer):
            rules = self._constrained_answer(self.answer)
        elif self.budget is not None and may_reason:
            rules = self._free_answer(self.budget)
        else:
            return self.answer
        return Grammar(GrammarKind.LARK, "\n".join(rules), self.answer.prefix if self.answer else "")

    @property
    def _frames_answer(self) -> bool:
        return bool(self.markers.answer_start) and self.tool_format != self.markers.tool_format

    def _constrained_answer(self, answer: Grammar) -> Iterator[str]:
        markers = self.markers
        yield f"answer: {embed(answer)}"  # first, so that errors in a client's grammar keep their line numbers
        yield r"NEWLINES: /\n{1,2}/"
        framed = "answer"
        if self._frames_answer:
            opening = "" if self.block is Block.ANSWERING else self._spell(markers.answer_start)
            closing = f"({self._spell(markers.answer_end)})?" if self._begins_with_token(markers.answer_end) else ""
            if opening and self.tool_format not in (None, JSON):  # a family's own calls stand outside the frame
                opening = f"({opening})?"
            framed = f"{opening} answer {closing}"
        yield f"framed: {framed}"
        if self.block in (Block.CLOSED, Block.ANSWERING):
            yield "start: framed"
            return
        space = "" if markers.answer_start else "NEWLINES?"
        after = f"{self._spell(markers.next_message)} {space} framed"
        if self.budget is not None:
            yield from self._budgeted(self.budget, after_end=after, after_cut="framed")
        elif self._begins_with_token(markers.end):
            thought = self._other_than(markers.token_ids[pieces(markers.end)[0]])
            yield f"reasoning: {thought}* {self._spell(markers.end)} {after}"
        else:
            yield f"thought[lazy]: /{ANYTHING}{escape(markers.end)}/"
            yield f"reasoning: thought {after}"
        if self.block is not Block.ABSENT:
            yield "start: reasoning"
        else:
            lead = f"{self._spell(markers.next_message)}?" if markers.next_message in markers.token_ids else ""
            skip = f" | {self._spell(markers.end)} {after}" if markers.may_skip else ""
            yield f"start: {lead} ({space} {self._spell(markers.start)} reasoning | framed{skip})"

    def _free_answer(self, budget: Budget) -> Iterator[str]:
        markers, start = self.markers, budget.start
        yield f"rest: {self._other_than()}*"
        # The last token of a marker that is plain text may merge with the text after it.
        merges = len(start) > 1 and not self._begins_with_token(markers.start) and not markers.header_end
        known = start[:-1] if merges else start
        unopened = f"({self._other_than(known[0], *budget.spaces)} rest)?"
        for index in range(1, len(known)):
            unopened += f" | {_sequence(known[:index])} ({self._other_than(known[index])} rest)?"
        yield f"unopened: {unopened}"
        spaces = f"{_one_of(budget.spaces)}*" if budget.spaces else ""
        ids = markers.token_ids
        tags = [ids[piece] for piece in pieces(markers.start) if piece in ids]
        if markers.answer_start and self.tool_format is None:
            tags = [tag for tag in tags if tag not in map(ids.get, pieces(markers.answer_end))]
            after_cut = f"{self._spell(markers.answer_start)} {self._other_than(*tags)}+"
        elif len(tags) == 1 and not markers.header_end:  # the tag has no other use
            ends = budget.end if len(budget.end) == 1 and not markers.next_message else ()
            after_cut = f"{self._other_than(*tags, *ends)}+"
        else:
            after_cut = f"{spaces} unopened"
        yield from self._budgeted(budget, after_end="rest", after_cut=after_cut)
        if self.block is not Block.ABSENT:
            yield "start: reasoning"
        else:
            yield f"start: {spaces} ({_sequence(known)} {self._other_than() if merges else ''} reasoning | unopened)"

    def _budgeted(self, budget: Budget, *, after_end: str, after_cut: str) -> Iterator[str]:
        """Yield the rule ``reasoning``, which runs from after the start marker to the end of the output."""
        opener, others = _one_of(budget.end_openers), budget.end[1:]
        step = self._other_than(*budget.end_openers)
        if self._begins_with_token(self.markers.end) or not others:
            # Without a grammar, what follows the first token is up to the model.
            end = f"{opener} {_sequence(others) if self.answer else ''}"
        else:
            # Text that only begins like the marker is one step. The last token may merge with the text after it.
            known = list(takewhile(lambda token: token not in budget.end_openers, others[:-1])) or others
            prefixes = [f"{opener} {_sequence(known[:index])}" for index in range(len(known))]
            yield f"partial: {' | '.join(prefixes)}"
            for prefix, token in zip(prefixes, known, strict=True):
                step += f" | partial* {prefix} {self._other_than(token, *budget.end_openers)}"
            end = f"partial* {opener} {_sequence(others if self.answer else known)}"
        yield f"step: {step}"
        # A model may call a tool, and so end its output, without closing its reasoning.
        ending = f"({end} {after_end})" + ("?" if self.tool_format and self.answer is None else "")
        within = f"step{{0,{budget.num_tokens - 1}}}" if budget.num_tokens > 1 else ""
        cut = f"step{{{budget.num_tokens}}} {_sequence(budget.closing)} {after_cut}"
        yield f"reasoning: {within} {ending} | {cut}"

    def _begins_with_token(self, marker: str) -> bool:
        return bool(marker) and pieces(marker)[0] in self.markers.token_ids

    def _spell(self, marker: str) -> str:
        ids = self.markers.token_ids
        return " ".join(f"<[{ids[piece]}]>" if piece in ids else literal(piece) for piece in pieces(marker))

    def _other_than(self, *tokens: int) -> str:
        excluded = sorted({*tokens, *self.eos})
        return f"<[^{','.join(map(str, excluded))}]>" if excluded else "<[*]>"


def _one_of(tokens: Sequence[int]) -> str:
    return f"<[{','.join(map(str, tokens))}]>"


def _sequence(tokens: Sequence[int]) -> str:
    return " ".join(f"<[{token}]>" for token in tokens)
