"""The text with which the assistant's turn already begins: a continued message, or an empty reasoning block."""

import re
from dataclasses import dataclass, replace

from paceline.common.types.params import Grammar, GrammarKind
from paceline.text.reasoning import Block, ReasoningMarkers
from paceline.text.reasoning_splitter import Kind, ReasoningSplitter

# A string, or whitespace that does not end a number or a constant which the output might otherwise extend.
_JSON_STRING_OR_SPACE = re.compile(r'("(?:\\.|[^"\\])*+"?)|(?<![\w.+-])[ \t\r\n]++|[ \t\r\n]++(?=[,\]}])', re.DOTALL)


@dataclass(frozen=True, slots=True)
class ReasoningPrefill:
    """Reasoning that follows the generation prompt. Chat templates can only render a block that has ended."""

    markers: ReasoningMarkers
    text: str = ""
    is_closed: bool = True

    def after(self, prompt: str) -> str:
        """Return the prompt with this reasoning, in one block."""
        if self.is_closed and not self.text:
            return self.markers.close(prompt)
        prompt = self.markers.open(prompt)
        markers = self.markers.variant_after(prompt)
        prompt += self.text
        if self.is_closed:
            prompt = prompt.rstrip("\n") + markers.before_end + markers.end + markers.after_end + markers.next_message
        return prompt


@dataclass(frozen=True, slots=True)
class Prefill:
    """The parts of a continued message."""

    reasoning: str = ""
    answer: str = ""
    block: Block = Block.ABSENT  # the state at its end

    @classmethod
    def of(cls, content: str, reasoning: str, markers: ReasoningMarkers | None) -> Prefill:
        """The reasoning may be a field of the message, or stand in its content between markers."""
        if markers is None:
            return cls(answer=content)
        if not content:
            return cls(reasoning, "", Block.WITHIN if reasoning else Block.ABSENT)
        splitter = ReasoningSplitter(replace(markers, token_ids={}), Block.ABSENT)
        parts = splitter.feed(content) + splitter.finish()
        reasoning += "".join(text for kind, text in parts if kind is Kind.REASONING)
        answer = "".join(text for kind, text in parts if kind is Kind.CONTENT)
        if splitter.in_reasoning:
            return cls(reasoning, answer, Block.WITHIN if reasoning else Block.OPEN)
        return cls(reasoning, answer, Block.ANSWERING if answer else Block.CLOSED)

    @property
    def is_reasoning(self) -> bool:
        return self.block in (Block.OPEN, Block.WITHIN)

    def grammar_prefix(self, grammar: Grammar) -> str:
        """Return the answer so far. JSON loses its whitespace, of which a schema's grammar allows only some."""
        if grammar.kind is not GrammarKind.JSON_SCHEMA or "x-guidance" in grammar.source:
            return self.answer
        return _JSON_STRING_OR_SPACE.sub(r"\1", self.answer)
