"""How a model marks reasoning and tool calls in its output."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from paceline.text.reasoning import MARKERS, ReasoningMarkers
from paceline.text.tools.formats import FORMATS, JSON

KNOWN_MARKERS = frozenset(
    marker for markers in (*MARKERS.values(), *(entry.markers for entry in FORMATS.values())) for marker in markers
)
NO_REASONING = "none"


@dataclass(frozen=True, slots=True)
class ChatFormat:
    tool_format: str = JSON  # a key of ``tools.formats.FORMATS``
    reasoning_parser: str = NO_REASONING  # or a key of ``reasoning.MARKERS``
    token_ids: Mapping[str, int] = field(default_factory=dict)  # of the known markers that are added tokens
    template_reads_effort: bool = False  # the chat template has a ``reasoning_effort`` variable

    @property
    def reasoning(self) -> ReasoningMarkers | None:
        if self.reasoning_parser == NO_REASONING:
            return None
        start, end = MARKERS[self.reasoning_parser]
        are_tokens = start in self.token_ids and end in self.token_ids
        return ReasoningMarkers(start, end, (self.token_ids[start], self.token_ids[end]) if are_tokens else None)


def detect_chat_format(template: str, tool_format: str, added_tokens: Mapping[str, int]) -> ChatFormat:
    """Detect reasoning markers from the chat template, or else from the tokenizer's added tokens."""
    in_template = (name for name, markers in MARKERS.items() if any(marker in template for marker in markers))
    in_tokenizer = (name for name, markers in MARKERS.items() if all(marker in added_tokens for marker in markers))
    return ChatFormat(
        tool_format,
        next(in_template, None) or next(in_tokenizer, NO_REASONING),
        {marker: added_tokens[marker] for marker in KNOWN_MARKERS & added_tokens.keys()},
        "reasoning_effort" in template,
    )
