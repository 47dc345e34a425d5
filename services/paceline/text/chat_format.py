"""How a model marks reasoning and tool calls in its output."""

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace

from paceline.common.types.chat import ReasoningEffort
from paceline.common.types.errors import PacelineError
from paceline.text.chat import ChatTemplate
from paceline.text.efforts import known_efforts
from paceline.text.reasoning import MARKERS, ReasoningMarkers, pieces, thinking_variables
from paceline.text.tools.formats import FORMATS, JSON, has_unknown_format

KNOWN_MARKERS = frozenset[str]().union(
    *(entry.tags for entry in MARKERS.values()), *(entry.markers for entry in FORMATS.values())
)
NO_REASONING = "none"
_QUESTION, _THOUGHT, _ANSWER = "question7391", "thought7391", "answer7391"
_MENTIONS_REASONING = re.compile("think|thought|reason", re.IGNORECASE)
_REASONING_TAG = re.compile(r"[<\[][\w|/:｜▁]{0,20}(think|thought|reason)[\w|:｜▁]{0,20}[>\]]", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class ChatFormat:
    tool_format: str = JSON  # a key of ``tools.formats.FORMATS``
    reasoning_parser: str = NO_REASONING  # or a key of ``reasoning.MARKERS``
    token_ids: Mapping[str, int] = field(default_factory=dict)  # of the known markers that are added tokens
    efforts: tuple[ReasoningEffort, ...] = ()  # the values of the chat template's ``reasoning_effort`` variable
    after_reasoning: str = ""  # what the chat template writes between reasoning and content
    unknown: tuple[str, ...] = ()  # which of the first two fields are fallbacks for a format that is in no table
    undeclared_calls: bool = True  # the markers make a call even of a name that the request does not declare

    @property
    def reasoning(self) -> ReasoningMarkers | None:
        if self.reasoning_parser == NO_REASONING:
            return None
        markers = MARKERS[self.reasoning_parser]
        before, found, after = self.after_reasoning.partition(markers.end)
        if found and not (before + after).strip("\n"):  # families that share markers differ in their whitespace
            markers = replace(markers, before_end=before, after_end=after)
        tags = sorted(markers.tags & self.token_ids.keys())
        return replace(markers, token_ids={tag: self.token_ids[tag] for tag in tags})


def detect_chat_format(template: ChatTemplate, added_tokens: Mapping[str, int]) -> ChatFormat:
    """Detect reasoning markers from the chat template, or else from the tokenizer's added tokens."""
    source = template.source or ""
    turn = _render_turn(template) if _MENTIONS_REASONING.search(source) else ""
    parser = _format_in(turn) or _format_in(source) or _format_of_tokens(added_tokens)
    unknown = {
        "tool_format": has_unknown_format(source),
        "reasoning_parser": not parser and (_THOUGHT in turn or _REASONING_TAG.search(source)),
    }
    return ChatFormat(
        template.tool_format,
        parser or NO_REASONING,
        {marker: added_tokens[marker] for marker in KNOWN_MARKERS & added_tokens.keys()},
        known_efforts(template, thinking_variables(MARKERS.get(parser), enabled=True)),
        turn.partition(_THOUGHT)[2].partition(_ANSWER)[0],
        tuple(name for name, is_unknown in unknown.items() if is_unknown),
    )


def _render_turn(template: ChatTemplate) -> str:
    """Render a turn with reasoning, since some templates assemble their markers from parts."""
    answer = {"role": "assistant", "content": _ANSWER, "reasoning_content": _THOUGHT}
    with suppress(PacelineError):
        text = template.render([{"role": "user", "content": _QUESTION}, answer], None, {"enable_thinking": True})
        return text.rpartition(_QUESTION)[2]
    return ""


def _format_in(text: str) -> str:
    for name, markers in MARKERS.items():
        if markers.answer_start:
            if markers.start in text and markers.answer_start in text:
                return name
        elif markers.start in text or markers.end in text:
            return name
    return ""


def _format_of_tokens(added_tokens: Mapping[str, int]) -> str:
    for name, markers in MARKERS.items():
        tags = markers.tags.intersection(pieces(markers.start + markers.end + markers.answer_start))
        if tags <= added_tokens.keys():
            return name
    return ""
