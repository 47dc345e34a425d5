"""The assistant's message and its stream deltas, in the form of OpenAI's chat completions."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from paceline.types.chat import Delta, ParsedArguments, ParsedCall, ParsedReasoning, ParsedText

REASONING_FIELDS = ("reasoning_content", "reasoning")  # clients read DeepSeek's name or vLLM's


def delta_json(delta: Delta) -> dict[str, Any]:
    match delta:
        case ParsedText(text):
            return {"content": text}
        case ParsedReasoning(text):
            return dict.fromkeys(REASONING_FIELDS, text)
        case ParsedCall(index):
            return {"tool_calls": [{"index": index, **_call_json(delta, "")}]}
        case ParsedArguments(index, text):
            return {"tool_calls": [{"index": index, "function": {"arguments": text}}]}


def message_json(deltas: Iterable[Delta]) -> dict[str, Any]:
    content: list[str] = []
    reasoning: list[str] = []
    calls: list[tuple[ParsedCall, list[str]]] = []
    for delta in deltas:
        if isinstance(delta, ParsedCall):
            calls.append((delta, []))
        elif isinstance(delta, ParsedArguments):
            calls[delta.index][1].append(delta.text)
        else:
            (content if isinstance(delta, ParsedText) else reasoning).append(delta.text)
    message: dict[str, Any] = {
        "role": "assistant",
        "content": "".join(content) or (None if calls else ""),
        "refusal": None,
    }
    if reasoning:
        message |= dict.fromkeys(REASONING_FIELDS, "".join(reasoning))
    if calls:
        message["tool_calls"] = [_call_json(call, "".join(fragments)) for call, fragments in calls]
    return message


def _call_json(call: ParsedCall, arguments: str) -> dict[str, Any]:
    return {"id": call.call_id, "type": "function", "function": {"name": call.name, "arguments": arguments}}
