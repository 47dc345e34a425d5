"""Assembles the assistant's message from the deltas of a chat."""

from __future__ import annotations

from collections.abc import Iterable

from paceline_client._chat import Message, ToolCall
from paceline_client._errors import ServerError
from paceline_client._proto import generation_pb2
from paceline_client._types import ToolCallDelta


class MessageAssembler:
    """The message received so far. It outlives a broken stream, since a resumed one continues the same deltas."""

    def __init__(self) -> None:
        self.call_truncated = False
        self._reasoning: list[str] = []
        self._content: list[str] = []
        self._calls: list[list[ToolCallDelta]] = []

    def add(self, deltas: Iterable[generation_pb2.ChatDelta]) -> tuple[str, str, tuple[ToolCallDelta, ...]]:
        """Add a round's deltas, and return its reasoning, its content and its fragments of calls."""
        reasoning = content = ""
        fragments = []
        for delta in deltas:
            if text := delta.content:
                content += text
            elif text := delta.reasoning:
                reasoning += text
            elif delta.HasField("tool_call"):
                call = delta.tool_call
                fragments.append(ToolCallDelta(call.index, call.id, call.name, call.arguments))
                self._add_fragment(fragments[-1])
        self._reasoning.append(reasoning)
        self._content.append(content)
        return reasoning, content, tuple(fragments)

    def result(self) -> tuple[Message, ToolCall | None]:
        """Return the message, and the truncated call that it omits, if any."""
        calls = [ToolCall(parts[0].id, parts[0].name, "".join(p.arguments for p in parts)) for parts in self._calls]
        truncated = calls.pop() if self.call_truncated and calls else None
        content, reasoning = "".join(self._content), "".join(self._reasoning)
        return Message("assistant", content, reasoning=reasoning, tool_calls=tuple(calls)), truncated

    def _add_fragment(self, fragment: ToolCallDelta) -> None:
        if fragment.name:
            self._calls.append([])
        if fragment.index != len(self._calls) - 1:
            raise ServerError(f"tool call {fragment.index} is out of order; the server violated the protocol")
        self._calls[-1].append(fragment)
