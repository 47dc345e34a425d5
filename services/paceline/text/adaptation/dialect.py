"""The form in which a template expects messages, calls and tools, whatever the order of turns."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from itertools import product
from typing import get_args

from paceline.text.adaptation.probes import TOOL, TOOL_NAME, Probe, sample
from paceline.text.messages import REASONING, Conversation, Message, text_parts
from paceline.text.templates import LimitExceeded
from paceline.text.tools.formats import JSON
from paceline.text.tools.prompts import (
    CallStyle,
    IdStyle,
    Tools,
    calls_as_text,
    results_as_text,
    with_result_names,
    with_tool_section,
)

Render = Callable[[Conversation, Tools | None], str]
"""Runs a template. Its exceptions propagate."""

_EITHER = (False, True)


class Rejected(Exception):
    """The template raised an error other than for a sandbox limit."""


@dataclass(frozen=True, slots=True)
class Dialect:
    run_template: Render
    tool_format: str
    needs_parts: bool = False  # it cannot read content that is a string
    needs_reasoning: bool = False  # in every assistant message, even if empty
    needs_tool_list: bool = False  # even if empty
    needs_system: bool = False  # it renders tools only inside a system message
    renders_tools: bool = False
    renders_results: bool = False
    call_style: CallStyle | None = None  # None if it renders no calls

    def prepare(self, messages: Conversation, tools: Tools) -> Conversation:
        """Write as plain text the tools, calls and results that the template does not render."""
        messages = [{**message, "content": message.get("content") or ""} for message in with_result_names(messages)]
        if self.call_style is None:
            messages = [calls_as_text(message, self.tool_format) for message in messages]
        if not self.renders_results:
            messages = list(results_as_text(messages))
        if tools and self.needs_system and messages[0]["role"] != "system":
            messages = [{"role": "system", "content": ""}, *messages]
        return with_tool_section(messages, tools, self.tool_format) if tools and not self.renders_tools else messages

    def render(self, messages: Conversation, tools: Tools) -> str:
        """Render prepared messages. Raises Rejected or LimitExceeded."""
        styled = list(map(self._complete, self.call_style.apply(messages) if self.call_style else messages))
        no_tools: Tools | None = [] if self.needs_tool_list else None
        try:
            return self.run_template(styled, tools if tools and self.renders_tools else no_tools)
        except LimitExceeded:
            raise  # trying other forms would multiply the cost
        except Exception as error:  # an untrusted template can raise anything
            raise Rejected(str(error)) from error

    def renders_whole(self, outline: str) -> bool:
        """Return whether a conversation with this outline (see ``sample``) reaches the prompt without rewrites."""
        probe, tools = Probe(sample(outline)), [TOOL] if self.renders_tools else []
        try:
            prompt = self.render(self.prepare(probe.messages, tools), tools)
        except Rejected:
            return False
        return probe.is_whole(prompt) and (not tools or TOOL_NAME in prompt)

    def marks_results(self) -> bool:
        """Return whether a result differs from a user's message. If not, the model overlooks it and calls again."""
        try:
            prompts = {self.render(self.prepare(sample(f"user call {role}"), []), []) for role in ("tool", "user")}
        except Rejected:
            return True
        return len(prompts) > 1

    def _complete(self, message: Message) -> Message:
        if self.needs_parts and isinstance(message["content"], str):
            message = {**message, "content": text_parts([message["content"]])}
        if self.needs_reasoning and message["role"] == "assistant" and not message.get(REASONING):
            message = {**message, REASONING: ""}
        return message


def detect_dialect(render: Render, tool_format: str, *, has_tools: bool) -> Dialect:
    def first(candidates: Iterable[Dialect], outline: str) -> Dialect | None:
        return next((candidate for candidate in candidates if candidate.renders_whole(outline)), None)

    basic = [
        Dialect(render, tool_format, parts, reasoning, tool_list)
        for parts, reasoning, tool_list in product(_EITHER, repeat=3)
    ]
    dialect = first(basic, "user assistant user") or first(basic, "user") or basic[0]
    if tool_format == JSON:  # the template's own syntax would contradict the format that is enforced
        return dialect
    with_tools = first((replace(dialect, renders_tools=True, needs_system=needs) for needs in _EITHER), "user")
    dialect = with_tools if has_tools and with_tools else dialect
    styles: list[CallStyle | None] = [CallStyle(*style) for style in product(get_args(IdStyle), _EITHER, _EITHER)]
    # A template that echoes any role would render results in one that its model has never seen.
    if with_tools or not dialect.renders_whole("user assistant stranger"):
        styles.append(None)
    native = (replace(dialect, renders_results=True, call_style=style) for style in styles)
    found = first(native, "user call tool")
    return dialect if found is None or (found.call_style is None and not found.marks_results()) else found
