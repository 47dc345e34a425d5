"""The streaming parser of chat output: tokens in; reasoning, content and tool calls out.

Its result depends only on the tokens, not on how they were grouped into rounds. Replaying the committed tokens
therefore restores its state after a failover, even within a call's arguments.
"""

import hashlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Protocol

from paceline.common.types.chat import Delta, ParsedCall, ParsedReasoning, ParsedText, ReasoningFormat, ToolDelta
from paceline.common.types.params import AnswerStops
from paceline.common.types.requests import ToolCall
from paceline.text.output_processor import TokenReader, make_stop_matcher
from paceline.text.reasoning import Block, ReasoningMarkers
from paceline.text.reasoning_grammar import Budget
from paceline.text.reasoning_splitter import Kind, Part, ReasoningSplitter
from paceline.text.stop_strings import NO_TOKEN
from paceline.text.tools.formats import FORMATS, JSON
from paceline.text.tools.parser import ToolCallParser
from paceline.text.unclosed_calls import UnclosedCalls

_CALL_ID_DIGITS = 24


@dataclass(frozen=True, slots=True)
class OutputSpec:
    """What to look for in one output."""

    reasoning: ReasoningMarkers | None = None
    reasoning_format: ReasoningFormat = "separate"
    tools: Mapping[str, Any] = field(default_factory=dict)  # the schema of each, by name
    tool_format: str = JSON
    undeclared_calls: bool = False  # a call between markers may name a tool that is not in ``tools``
    enforced_tools: Collection[str] = ()  # a grammar constrains their calls, so no tag can be missing from them
    max_calls: int | None = None  # further calls are dropped
    stop: Sequence[str] = ()
    answer_stops: AnswerStops | None = None
    budget: Budget | None = None
    skip_special_tokens: bool = True
    include_stop: bool = False


class ChunkReader(TokenReader, Protocol):
    def feed_known(self, tokens: Sequence[int]) -> str | None:
        """Consume the tokens and return their text if each is plain text in any context. Otherwise return None."""


class ChatOutputParser:
    """Parses one output. Tool calls are recognised after the reasoning, or if they end both it and the output.

    Args:
        reader: A detokenizer positioned after the prompt. The verifier's text cannot be used, since it omits special
            tokens, which many models use as markers.
        block: The state of the reasoning at the end of the prompt.
        session_id: Determines the ids of calls, so that a resumed stream repeats them.
    """

    def __init__(self, spec: OutputSpec, reader: ChunkReader, *, block: Block, session_id: str) -> None:
        self.num_reasoning_tokens = 0  # between the markers, without the sentence that a budget adds
        self._spec = spec
        self._reader = reader
        self._session_id = session_id
        self._stop_matcher = make_stop_matcher(
            spec.stop, spec.answer_stops, reader, skip_special=spec.skip_special_tokens, include_stop=spec.include_stop
        )
        self._splitter = ReasoningSplitter(spec.reasoning, block) if spec.reasoning else None
        self._tags = {token: tag for tag, token in spec.reasoning.token_ids.items()} if spec.reasoning else {}
        self._budget_used = 0
        self._closing = False  # the budget is ending the reasoning
        make_tool_parser = partial(
            ToolCallParser,
            spec.tool_format,
            spec.tools,
            undeclared_calls=spec.undeclared_calls,
            enforced=spec.enforced_tools,
        )
        self._tools = make_tool_parser() if spec.tools else None
        self._tool_markers = FORMATS[spec.tool_format].markers if self._tools else ()
        # A grammar does not constrain the reasoning, so a call within it might violate its schema.
        openers = FORMATS[spec.tool_format].openers if self._tools and not spec.enforced_tools else ()
        self._unclosed = UnclosedCalls(openers, make_tool_parser)
        self._calls: list[tuple[ParsedCall, list[str]]] = []  # each with the fragments of its arguments
        self._dropping_calls = False
        self._finished = False
        self._deltas: list[Delta] = []

    @property
    def call_truncated(self) -> bool:
        """Whether the output so far ends within the arguments of a call that was reported."""
        return self._tools is not None and self._tools.in_arguments and not self._dropping_calls

    @property
    def complete_calls(self) -> tuple[ToolCall, ...]:
        calls = self._calls[:-1] if self.call_truncated else self._calls
        return tuple(ToolCall(call.call_id, call.name, "".join(fragments)) for call, fragments in calls)

    def feed(self, tokens: Sequence[int]) -> list[Delta]:
        """Parse more tokens, without a stop token that has no text, and return the deltas that became final."""
        if self._tags.keys().isdisjoint(tokens) and self._feed_text_tokens(tokens):
            return self._take_deltas()
        for token in tokens:
            tag = self._tags.get(token, "")
            text = self._decode(token, bool(tag))
            if self._splitter is None:
                self._add_content(text)
            else:
                self._split(self._splitter, token, text, tag if text.endswith(tag) else "")
        return self._take_deltas()

    def finish(self, *, ended_turn: bool = True) -> list[Delta]:
        """Signal the end of the output, and return the deltas that were held back. Later calls return none.

        Args:
            ended_turn: The model ended the output itself, with a stop token.
        """
        if not self._finished:
            self._finished = True
            text = "" if self._stop_matcher.stopped_by else self._stop_matcher.finish(self._reader.flush())
            if self._splitter is None:
                self._add_content(text)
            else:
                self._add_parts([*self._splitter.feed(text), *self._splitter.finish()])
                add = self._add_content if ended_turn and self._unclosed.ends_with_calls() else self._add_reasoning
                add(self._unclosed.release())
            if self._tools is not None:
                self._add_tool_deltas(self._tools.finish(ended_turn=ended_turn))
        return self._take_deltas()

    def _feed_text_tokens(self, tokens: Sequence[int]) -> bool:
        """Parse the tokens, or return False if one is special."""
        reader = self._reader
        texts: Iterable[str]
        if not self._spec.stop and (joined := reader.feed_known(tokens)) is not None:
            texts = map(reader.read, tokens)
        elif all(map(reader.is_text, tokens)):
            texts = [self._before_stop(reader.feed(token), flush=False) for token in tokens]
            joined = "".join(texts)
        else:
            return False
        splitter = self._splitter
        budget = self._spec.budget
        is_within_budget = budget is None or self._budget_used + len(tokens) <= budget.num_tokens
        if splitter is None or splitter.is_plain_content(joined):
            self._add_content(joined)
        elif is_within_budget and splitter.is_plain_reasoning(joined):
            self._budget_used += len(tokens)
            self.num_reasoning_tokens += len(tokens)
            self._add_reasoning(self._unclosed.feed(joined))
        else:  # the reasoning may begin or end here, and its tokens are counted
            for token, text in zip(tokens, texts, strict=True):
                self._split(splitter, token, text, "")
        return True

    def _decode(self, token: int, is_marker: bool) -> str:
        """Return a token's text, within the stop strings. Special tokens may be skipped outside markers and calls."""
        text = self._reader.feed(token)
        if self._reader.is_text(token):
            return self._before_stop(text, token, flush=is_marker)
        matcher = self._stop_matcher
        if matcher.stopped_by is not None or not text:
            return ""
        # Arguments keep special tokens, because the text of a file may contain any of them.
        in_arguments = self._tools is not None and (self._tools.may_be_in_arguments or self._unclosed.in_arguments)
        is_marker = is_marker or in_arguments or any(text in marker for marker in self._tool_markers)
        if not self._spec.skip_special_tokens:
            return self._before_stop(text, token, flush=is_marker)
        preceding = self._before_stop(matcher.placeholder(text), token, flush=is_marker)
        is_kept = is_marker and (self._spec.include_stop or not matcher.stopped_by)
        return preceding + text if is_kept else preceding

    def _before_stop(self, text: str, token: int = NO_TOKEN, *, flush: bool) -> str:
        if self._stop_matcher.stopped_by is not None:
            return ""
        text = self._stop_matcher.feed(text, token)
        return text + self._stop_matcher.flush() if flush and not self._stop_matcher.stopped_by else text

    def _split(self, splitter: ReasoningSplitter, token: int, text: str, tag: str) -> None:
        was_reasoning, budget = splitter.in_reasoning, self._spec.budget
        if was_reasoning and budget and self._budget_used >= budget.num_tokens and token == budget.closing[0]:
            self._closing = True
            text = text.replace("\ufffd", "")  # the budget ran out within a character
        self._budget_used += was_reasoning
        self._add_parts(splitter.feed(text.removesuffix(tag), tag))
        if was_reasoning and splitter.in_reasoning and not (tag or splitter.in_marker or self._closing):
            self.num_reasoning_tokens += 1

    def _add_parts(self, parts: Sequence[Part]) -> None:
        spec = self._spec
        assert spec.reasoning is not None
        parses_headers = self._tools is not None and spec.tool_format == spec.reasoning.tool_format
        for kind, text in parts:
            if kind is Kind.REASONING:
                self._add_reasoning(self._unclosed.feed(text))
                continue
            self._add_reasoning(self._unclosed.release())
            if kind is Kind.CONTENT or (kind is Kind.CALL_FRAMING and parses_headers):
                self._add_content(text)
            elif spec.reasoning_format == "raw":
                self._emit(ParsedText(text))

    def _add_reasoning(self, text: str) -> None:
        if text and self._spec.reasoning_format != "hidden":
            self._emit(ParsedText(text) if self._spec.reasoning_format == "raw" else ParsedReasoning(text))

    def _add_content(self, text: str) -> None:
        if self._tools is None:
            self._emit(ParsedText(text))
        elif text:
            self._add_tool_deltas(self._tools.feed(text))

    def _add_tool_deltas(self, deltas: Sequence[ToolDelta]) -> None:
        for delta in deltas:
            if isinstance(delta, ParsedText):
                self._emit(delta)
            elif self._spec.max_calls is not None and delta.index >= self._spec.max_calls:
                self._dropping_calls = True
            elif isinstance(delta, ParsedCall):
                digest = hashlib.sha256(f"{self._session_id} {delta.index}".encode()).hexdigest()
                call = replace(delta, call_id=f"call_{digest[:_CALL_ID_DIGITS]}")
                self._calls.append((call, []))
                self._emit(call)
            else:
                self._calls[delta.index][1].append(delta.text)
                self._emit(delta)

    def _emit(self, delta: Delta) -> None:
        """Append a delta, merged with the previous one if it continues it."""
        previous = self._deltas[-1] if self._deltas else None
        if isinstance(delta, ParsedCall):
            self._deltas.append(delta)
        elif isinstance(previous, type(delta)):
            self._deltas[-1] = replace(delta, text=previous.text + delta.text)
        elif delta.text:
            self._deltas.append(delta)

    def _take_deltas(self) -> list[Delta]:
        deltas, self._deltas = self._deltas, []
        return deltas
