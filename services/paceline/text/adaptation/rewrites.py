"""Rewrites of a conversation, each of which removes one arrangement that some templates reject or drop.

Each keeps all text and takes linear time. Text stays in its turn, so that a later request has the same prefix.
"""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import groupby
from typing import Any

from paceline.text.messages import REASONING, Conversation, Message, calls_of, merged, message_text, paragraphs
from paceline.text.tools.prompts import arguments_text, calls_as_text, parse_arguments, result_as_text

Rewrite = Callable[[Conversation], Iterable[Message]]

# Inserted where a template demands a turn. They have text because some templates reject empty messages.
_USER_FILLER = {"role": "user", "content": "Continue."}
_ASSISTANT_FILLER = {"role": "assistant", "content": "Understood."}


def rewrites(tool_format: str) -> dict[Rewrite, tuple[str, ...]]:
    """Return the rewrites in order. One is needed if the template fails any of its outlines (see ``probes.sample``)."""
    parallel = ("user call+call tool tool",)
    return {
        partial(_join_parts, "system"): ("system+parts user",),
        partial(_join_parts, "later system"): ("system system+parts user", "user assistant system+parts user"),
        partial(_join_parts, "user"): ("user+parts assistant user+parts",),
        partial(_join_parts, "assistant"): ("user assistant+parts user", "user assistant+parts+reasoning"),
        partial(_join_parts, "call"): ("user call+parts tool",),
        partial(_join_parts, "tool"): ("user call tool+parts",),
        partial(_drop_empty, "assistant"): ("user assistant+empty user",),
        partial(_drop_empty, "user"): ("user+empty assistant user",),
        _merge_opening_system: ("system system user", "system user system"),
        _later_system_as_user: ("system user assistant system user", "system user call tool system"),
        _system_in_first_user: ("system user assistant user",),
        _wrap_malformed_arguments: ("user call+malformed tool", "user call+list tool"),
        _orphan_results_as_text: ("user tool", "user assistant tool"),
        _serialise_calls: parallel,
        partial(_parallel_calls_as_text, tool_format): parallel,
        _split_text_from_calls: ("user call+text tool",),
        _split_text_from_answered_calls: ("user call+text tool assistant user",),
        _text_into_reasoning: ("user call+text+reasoning tool",),
        partial(_merge_repeated, "user"): ("user user",),
        partial(_merge_repeated, "assistant"): ("user assistant assistant user",),
        _start_with_user: ("assistant user", "call tool user"),
        _require_user: ("system", "assistant"),
        _end_with_user: ("user assistant",),
        _alternate: ("user call tool user", "user assistant call tool assistant user"),
        _system_in_last_user: ("system user call tool", "system user assistant"),
    }


def _kind(message: Message) -> str:
    return "call" if calls_of(message) else str(message["role"])


def _last_index(messages: Conversation, kind: str) -> int:
    return max((index for index, message in enumerate(messages) if _kind(message) == kind), default=-1)


def _join_parts(kind: str, messages: Conversation) -> Iterator[Message]:
    for index, message in enumerate(messages):
        found = "later system" if index and message["role"] == "system" else _kind(message)
        yield {**message, "content": message_text(message)} if found == kind else message


def _drop_empty(kind: str, messages: Conversation) -> Conversation:
    return [message for message in messages if _kind(message) != kind or message_text(message).strip()] or messages


# System messages -----------------------------------------------------------------------------------------------------


def _opening_length(messages: Conversation) -> int:
    """Return the number of messages before the first answer. No earlier request has cached a part of them."""
    return next((index for index, message in enumerate(messages) if message["role"] == "assistant"), len(messages))


def _merge_opening_system(messages: Conversation) -> Conversation:
    length = _opening_length(messages)
    system = [message for message in messages[:length] if message["role"] == "system"]
    others = [message for message in messages[:length] if message["role"] != "system"]
    return [merged(system), *others, *messages[length:]] if system else messages


def _later_system_as_user(messages: Conversation) -> Iterator[Message]:
    length = _opening_length(messages)
    yield from messages[:length]
    for message in messages[length:]:
        yield {"role": "user", "content": message_text(message)} if message["role"] == "system" else message


def _system_in_first_user(messages: Conversation) -> Conversation:
    first, *rest = messages
    if first["role"] != "system":
        return messages
    if rest and rest[0]["role"] == "user":
        return [merged(messages[:2]), *rest[1:]]
    return [{"role": "user", "content": message_text(first)}, *rest]


def _system_in_last_user(messages: Conversation) -> Conversation:
    """Mistral Nemo writes the system message only in a final user message. Keep it there during the tool loop."""
    last = _last_index(messages, "user")
    if messages[0]["role"] != "system" or last in (-1, len(messages) - 1):
        return messages
    return [*messages[1:last], merged([messages[0], messages[last]]), *messages[last + 1 :]]


# Calls and results ---------------------------------------------------------------------------------------------------


def _wrap_malformed_arguments(messages: Conversation) -> Iterator[Message]:
    def wrapped(call: Mapping[str, Any]) -> Mapping[str, Any]:
        if isinstance(parse_arguments(call), dict):
            return call
        arguments = json.dumps({"arguments": arguments_text(call)}, ensure_ascii=False)
        return {**call, "function": {**call["function"], "arguments": arguments}}

    for message in messages:
        yield {**message, "tool_calls": list(map(wrapped, calls_of(message)))} if calls_of(message) else message


def _orphan_results_as_text(messages: Conversation) -> Iterator[Message]:
    """Rewrite results that do not follow their call, as when a client has shortened the history."""
    ids: set[str | None] = set()
    for message in messages:
        if message["role"] == "tool" and message.get("tool_call_id") in ids:
            yield message
        else:
            ids = {call.get("id") for call in calls_of(message)}
            yield result_as_text(message) if message["role"] == "tool" else message


def _serialise_calls(messages: Conversation) -> Iterator[Message]:
    """Give each of several calls its own turn, followed by its result."""
    index = 0
    while index < len(messages):
        message, calls = messages[index], calls_of(messages[index])
        index += 1
        results = messages[index : index + len(calls)]
        if sum(result["role"] == "tool" for result in results) == len(calls) > 1:
            index += len(calls)
            for call, result in zip(calls, results, strict=True):  # ``in_call_order`` has paired them
                yield from ({**message, "tool_calls": [call]}, result)
                message = {"role": "assistant", "content": ""}
        else:
            yield message


def _parallel_calls_as_text(tool_format: str, messages: Conversation) -> Conversation:
    return [calls_as_text(message, tool_format) if len(calls_of(message)) > 1 else message for message in messages]


def _split_text_from_calls(messages: Conversation) -> Iterator[Message]:
    for message in messages:
        if calls_of(message) and (text := message_text(message)).strip():
            yield {"role": "assistant", "content": text}
        yield {**message, "content": ""} if calls_of(message) else message


def _split_text_from_answered_calls(messages: Conversation) -> Conversation:
    """gpt-oss treats text beside a call as reasoning, and drops it once an answer follows."""
    end = _last_index(messages, "assistant") + 1
    return [*_split_text_from_calls(messages[:end]), *messages[end:]]


def _text_into_reasoning(messages: Conversation) -> Iterator[Message]:
    for message in messages:
        if calls_of(message) and message.get(REASONING):
            yield {**message, "content": "", REASONING: paragraphs((message[REASONING], message_text(message)))}
        else:
            yield message


# The order of turns --------------------------------------------------------------------------------------------------


def _merge_repeated(kind: str, messages: Conversation) -> Iterator[Message]:
    for found, group in groupby(messages, key=_kind):
        run = list(group)
        yield from [merged(run)] if found == kind else run


def _start_with_user(messages: Conversation) -> Conversation:
    start = next((index for index, message in enumerate(messages) if message["role"] != "system"), len(messages))
    if start < len(messages) and messages[start]["role"] == "user":
        return messages
    return [*messages[:start], _USER_FILLER, *messages[start:]]


def _require_user(messages: Conversation) -> Conversation:
    return messages if _last_index(messages, "user") >= 0 else _start_with_user(messages)


def _end_with_user(messages: Conversation) -> Conversation:
    return [*messages, _USER_FILLER] if messages[-1]["role"] == "assistant" else messages


def _alternate(messages: Conversation) -> Iterator[Message]:
    """Make users and assistants alternate when calls and results are not counted, as Mistral's templates demand."""
    previous = None
    for message in messages:
        if (kind := _kind(message)) in ("user", "assistant"):
            if kind == previous:
                yield _ASSISTANT_FILLER if kind == "user" else _USER_FILLER
            previous = kind
        yield message
