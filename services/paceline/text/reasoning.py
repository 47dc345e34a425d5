"""Reasoning models: where their reasoning begins and ends, in the output and in a grammar.

Reasoning is one block at the start of the output. The model opens it, or the chat template does in the prompt.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto

from paceline.text.lark import ANYTHING, embed, escape
from paceline.types.params import Grammar, GrammarKind

MARKERS: Mapping[str, tuple[str, str]] = {
    "think": ("<think>", "</think>"),  # DeepSeek, Qwen, GLM, SmolLM3, Phi and most others
    "mistral": ("[THINK]", "[/THINK]"),
    "seed": ("<seed:think>", "</seed:think>"),
    "kimi": ("◁think▷", "◁/think▷"),
}
_MAX_LEADING_SPACE = 64  # whitespace characters held back before a possible start marker


class Block(Enum):
    """The state of the reasoning block at the end of a prompt."""

    ABSENT = auto()  # the model may open it
    OPEN = auto()
    CLOSED = auto()  # the template has turned reasoning off


@dataclass(frozen=True, slots=True)
class ReasoningMarkers:
    start: str
    end: str
    token_ids: tuple[int, int] | None = None  # set if both are single tokens; text that spells them is then just text

    def block_after(self, prompt: str) -> Block:
        prompt = prompt.rstrip()
        if prompt.endswith(self.end):
            return Block.CLOSED
        return Block.OPEN if prompt.endswith(self.start) else Block.ABSENT

    def close(self, prompt: str) -> str:
        """End a prompt with an empty reasoning block, which is how templates turn reasoning off."""
        block = self.block_after(prompt)
        if block is Block.CLOSED:
            return prompt
        opened = prompt.rstrip() if block is Block.OPEN else prompt + self.start
        return f"{opened}\n\n{self.end}\n\n"

    def grammar(self, answer: Grammar | None, *, opened: bool, budget: int | None, eos: Sequence[int]) -> Grammar:
        """Return a grammar for free reasoning of at most ``budget`` tokens, followed by ``answer``.

        As one grammar covers the whole output, drafts that cross the end of the reasoning need no special handling.
        A budget needs ``token_ids``. Without a budget, ``answer`` is required.
        """
        if self.token_ids is None:
            prefix = "" if opened else rf"\n{{0,2}}{escape(self.start)}"
            rules = [f"reasoning[lazy]: /{prefix}{ANYTHING}{escape(self.end)}/"]
        else:
            start, end = self.token_ids
            prefix = "" if opened else f"{'NEWLINES? ' if answer else ''}<[{start}]> "
            repeat = "*" if budget is None else f"{{0,{budget}}}"
            rules = [f"reasoning: {prefix}{_any_token_except(end, *eos)}{repeat} <[{end}]>"]
        if answer is not None:
            # The answer's rule is first, so that errors in a client's grammar keep their line numbers.
            rules = [f"answer: {embed(answer)}", *rules, r"NEWLINES: /\n{1,2}/"]
            rules.append("start: reasoning NEWLINES? answer" + ("" if opened else " | answer"))
        else:
            assert self.token_ids is not None, "only a budget needs a grammar without an answer"
            rest = f"reasoning {_any_token_except(*eos)}*"
            rules.append(f"start: {rest}" if opened else f"start: {_any_token_except(start, *eos)}* ({rest})?")
        return Grammar(GrammarKind.LARK, "\n".join(rules))


def _any_token_except(*tokens: int) -> str:
    return f"<[^{','.join(map(str, sorted(set(tokens))))}]>" if tokens else "<[*]>"


class _Phase(Enum):
    BEFORE = auto()  # a start marker may still follow
    INSIDE = auto()
    AFTER = auto()  # only newlines have followed the end marker
    CONTENT = auto()


class ReasoningSplitter:
    """Splits streamed text into reasoning and content, whatever its chunking.

    The markers are dropped, and so are the newlines that templates put around them.

    Args:
        opened: The prompt has opened the block. A model that repeats the start marker is tolerated.
    """

    def __init__(self, markers: ReasoningMarkers, *, opened: bool) -> None:
        self._start = markers.start
        self._end = markers.end
        self._opened = opened
        self._phase = _Phase.BEFORE
        self._held = ""
        self._has_reasoning = False

    @property
    def undecided(self) -> bool:
        """Whether all text so far is held back, because it may yet be a start marker."""
        return self._phase is _Phase.BEFORE

    @property
    def in_reasoning(self) -> bool:
        return self._phase is _Phase.INSIDE or (self.undecided and self._opened)

    def feed(self, text: str, *, may_have_marker: bool = True) -> tuple[str, str]:
        """Append text, and return the reasoning and the content that became final."""
        if self._phase is _Phase.CONTENT:
            return "", text
        text, self._held = self._held + text, ""
        reasoning = ""
        if self._phase is _Phase.BEFORE:
            text = self._before(text, may_have_marker)
        if self._phase is _Phase.INSIDE:
            reasoning, text = self._inside(text, may_have_marker)
        if self._phase is _Phase.AFTER and (text := text.lstrip("\n")):
            self._phase = _Phase.CONTENT
        return reasoning, text

    def finish(self) -> tuple[str, str]:
        """Return the reasoning and the content that were held back."""
        held, self._held = self._held, ""
        in_reasoning = self.in_reasoning
        self._phase = _Phase.CONTENT
        if not in_reasoning:
            return "", held
        return held if self._has_reasoning else held.lstrip("\n"), ""

    def _before(self, text: str, may_have_marker: bool) -> str:
        stripped = text.lstrip()
        if len(text) - len(stripped) <= _MAX_LEADING_SPACE:
            if may_have_marker and stripped.startswith(self._start):
                self._phase = _Phase.INSIDE
                return stripped.removeprefix(self._start)
            if not stripped or (may_have_marker and self._start.startswith(stripped)):
                self._held = text
                return ""
        self._phase = _Phase.INSIDE if self._opened else _Phase.CONTENT
        return text

    def _inside(self, text: str, may_have_marker: bool) -> tuple[str, str]:
        text = text if self._has_reasoning else text.lstrip("\n")
        reasoning, found, rest = text.partition(self._end) if may_have_marker else (text, "", "")
        if may_have_marker and not found:
            lengths = range(len(self._end) - 1, 0, -1)
            reasoning = text.removesuffix(next((self._end[:n] for n in lengths if text.endswith(self._end[:n])), ""))
        reasoning = reasoning.removesuffix("\n").removesuffix("\n")
        if found:
            self._phase = _Phase.AFTER
        else:
            self._held = text[len(reasoning) :]
        self._has_reasoning |= bool(reasoning)
        return reasoning, rest
