"""Renders a conversation with the least adaptation that brings all of its text into the prompt."""

from bisect import bisect_left
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto
from functools import cache

from paceline.text.adaptation.dialect import Dialect, Rejected, Render, detect_dialect
from paceline.text.adaptation.opening import NO_OPENING, Opening
from paceline.text.adaptation.probes import TOOL, TOOL_NAME, Probe, sample
from paceline.text.adaptation.results import in_call_order
from paceline.text.adaptation.rewrites import rewrites
from paceline.text.messages import Conversation, calls_of, message_text
from paceline.text.tools.prompts import Tools, with_optional_fields


class Unrenderable(Exception):
    """No adaptation helps. ``index`` is that of the message at fault, if there is one."""

    def __init__(self, reason: str, index: int | None) -> None:
        super().__init__(reason)
        self.index = index


class _Rewriting(Enum):
    NONE = auto()
    NEEDED = auto()  # according to the probes
    ALL = auto()  # leaves only alternating user and assistant messages


class Adapter:
    """Adapts conversations to one template. Every method, and the constructor, may raise LimitExceeded.

    Small probes, each rendered once, show which rewrites the template needs. They cannot cover every order of turns,
    so the outcome is checked with a probe of the conversation's own shape.

    Args:
        closed: ``render`` adds no generation prompt.
    """

    def __init__(
        self, render: Render, tool_format: str, *, has_tools: bool, closed: bool = False, opening: Opening = NO_OPENING
    ) -> None:
        self._closed = closed
        self._opening = opening
        self._dialect = detect_dialect(render, tool_format, has_tools=has_tools)
        self._plain = replace(self._dialect, renders_tools=False, renders_results=False, call_style=None)
        self._rewrites = rewrites(tool_format)
        self._renders_whole = cache(Dialect.renders_whole)

    @property
    def is_usable(self) -> bool:
        """Whether the template renders a single user message."""
        return self._renders_whole(self._plain, "user")

    def render(self, messages: Conversation, tools: Tools) -> str:
        """Return the prompt, or raise Unrenderable."""
        opened = self._opening.add_to(messages)
        try:
            return self._adapt(opened, tools)
        except Unrenderable as error:
            at_fault = None if error.index is None else opened[error.index]
            error.index = next((index for index, message in enumerate(messages) if message is at_fault), None)
            raise

    def _adapt(self, messages: Conversation, tools: Tools) -> str:
        probe, probe_tools = Probe(messages), [TOOL] if tools else []
        for dialect, rewriting, definitions in self._attempts(tools):
            with suppress(Rejected):
                prompt = self._render(dialect, rewriting, probe.messages, probe_tools)
                if probe.is_whole(prompt) and (not tools or TOOL_NAME in prompt):
                    return self._render(dialect, rewriting, messages, definitions)
        if not tools and not any(map(calls_of, messages)) and self._rejection(probe.messages) is not None:
            with suppress(Rejected):  # a template that parses the text rejects every probe, but may accept this
                prompt = self._render(self._dialect, _Rewriting.NONE, messages, tools)
                if all(message_text(message).strip() in prompt for message in messages):
                    return prompt
        raise self._diagnose(messages, probe)

    def _attempts(self, tools: Tools) -> Iterator[tuple[Dialect, _Rewriting, Tools]]:
        """Yield the ways to render a conversation, the most faithful first."""
        dialect = self._dialect
        yield dialect, _Rewriting.NONE, tools
        yield dialect, _Rewriting.NEEDED, tools
        if dialect.renders_tools and not self._accepts_tools(tools):
            if self._accepts_tools(complete := list(map(with_optional_fields, tools))):
                tools = complete
            else:
                dialect = replace(dialect, renders_tools=False)
            yield dialect, _Rewriting.NONE, tools
            yield dialect, _Rewriting.NEEDED, tools
        if dialect.renders_results:
            yield replace(dialect, renders_results=False, call_style=None), _Rewriting.NEEDED, tools
        yield self._plain, _Rewriting.ALL, tools

    def _accepts_tools(self, tools: Tools) -> bool:
        try:
            self._render(self._dialect, _Rewriting.NONE, sample("user"), tools)
        except Rejected:
            return False
        return True

    def _render(self, dialect: Dialect, rewriting: _Rewriting, messages: Conversation, tools: Tools) -> str:
        messages = dialect.prepare(in_call_order(messages, closed=self._closed), tools)
        if rewriting is not _Rewriting.NONE:
            for rewrite, outlines in self._rewrites.items():
                rewritten = list(rewrite(messages))
                if rewritten != messages and (  # most probes are never needed
                    rewriting is _Rewriting.ALL or not all(self._renders_whole(dialect, item) for item in outlines)
                ):
                    messages = rewritten
        return dialect.render(messages, tools)

    def _diagnose(self, messages: Conversation, probe: Probe) -> Unrenderable:
        """Find the message that fails even in the plainest form."""
        if (reason := self._rejection(messages)) is not None:
            ends = range(1, len(messages))
            index = bisect_left(ends, True, key=lambda end: self._rejection(messages[:end]) is not None)
            return Unrenderable(reason, index)
        try:
            lost = probe.first_lost(self._render(self._plain, _Rewriting.ALL, probe.messages, []))
        except Rejected as error:
            return Unrenderable(str(error), None)
        return Unrenderable("text that the template leaves out", lost)

    def _rejection(self, messages: Conversation) -> str | None:
        try:
            self._render(self._plain, _Rewriting.ALL, messages, [])
        except Rejected as error:
            return str(error)
        return None
