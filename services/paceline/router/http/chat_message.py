"""The assistant's message and its stream deltas, in the form of OpenAI's chat completions."""

from collections.abc import Iterable, Set
from typing import Any

from paceline.common.types.chat import Delta, ParsedArguments, ParsedCall, ParsedReasoning, ParsedText
from paceline.router.chat.custom_tools import input_of

REASONING_FIELDS = ("reasoning_content", "reasoning")  # clients read DeepSeek's name or vLLM's


class ChatMessage:
    """The message of one choice. A custom tool's input is sent whole at the end, when its shape is known."""

    def __init__(self, custom_tools: Set[str]) -> None:
        self._custom_tools = custom_tools
        self._content: list[str] = []
        self._reasoning: list[str] = []
        self._calls: list[tuple[ParsedCall, list[str]]] = []  # each with the fragments of its arguments

    def add(self, deltas: Iterable[Delta]) -> None:
        for delta in deltas:
            if isinstance(delta, ParsedCall):
                self._calls.append((delta, []))
            elif isinstance(delta, ParsedArguments):
                self._calls[delta.index][1].append(delta.text)
            else:
                (self._content if isinstance(delta, ParsedText) else self._reasoning).append(delta.text)

    def delta_json(self, delta: Delta) -> dict[str, Any]:
        """Return the stream's form of a delta that has been added. It is empty if that is held back."""
        if isinstance(delta, ParsedText):
            return {"content": delta.text}
        if isinstance(delta, ParsedReasoning):
            return dict.fromkeys(REASONING_FIELDS, delta.text)
        if isinstance(delta, ParsedCall):
            return {"tool_calls": [{"index": delta.index, **self._call_json(delta, "")}]}
        if self._calls[delta.index][0].name in self._custom_tools:
            return {}
        return {"tool_calls": [{"index": delta.index, "function": {"arguments": delta.text}}]}

    def held_deltas(self, complete_ids: Set[str]) -> list[dict[str, Any]]:
        return [
            {"tool_calls": [{"index": call.index, "custom": {"input": input_of("".join(fragments))}}]}
            for call, fragments in self._calls
            if call.name in self._custom_tools and call.call_id in complete_ids
        ]

    def to_json(self, complete_ids: Set[str]) -> dict[str, Any]:
        message: dict[str, Any] = {
            "role": "assistant",
            "content": "".join(self._content) or (None if self._calls else ""),
            "refusal": None,
        }
        if self._reasoning:
            message |= dict.fromkeys(REASONING_FIELDS, "".join(self._reasoning))
        for call, fragments in self._calls:
            # Unlike JSON, free text does not show that it was cut short, so the tool would run on a part of it.
            is_withheld = call.name in self._custom_tools and call.call_id not in complete_ids
            message.setdefault("tool_calls", []).append(
                self._call_json(call, "" if is_withheld else "".join(fragments))
            )
        return message

    def _call_json(self, call: ParsedCall, arguments: str) -> dict[str, Any]:
        if call.name in self._custom_tools:
            return {"id": call.call_id, "type": "custom", "custom": {"name": call.name, "input": input_of(arguments)}}
        return {"id": call.call_id, "type": "function", "function": {"name": call.name, "arguments": arguments}}
