"""Pairs tool results with their calls by position, which is all that a model sees if its template prints no ids."""

from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from paceline.text.messages import Conversation, Message, calls_of, merged, message_text
from paceline.text.tools.prompts import arguments_text, result_as_text

NO_RESULT = "[This call has not returned a result.]"
_MAX_QUOTED_ARGUMENTS = 200  # characters; any number of results may quote one call


@dataclass(slots=True)
class _Slot:
    """The place of a call's result."""

    call: Mapping[str, Any]
    turn: int  # the number of answers before the call
    results: dict[str, Message] = field(default_factory=dict)  # by their text, so that a repeated one counts once
    filled_at: int = 0  # the number of assistant messages before the first result

    @property
    def message(self) -> Message:
        result = merged(list(self.results.values())) if self.results else {"role": "tool", "content": NO_RESULT}
        name = result.get("name") or self.call["function"]["name"]
        return {**result, "tool_call_id": self.call.get("id"), "name": name}

    def quoting(self, result: Message) -> Message:
        """Return a result as text that says which call it answers."""
        arguments = arguments_text(self.call)[:_MAX_QUOTED_ARGUMENTS]
        return result_as_text({**result, "name": f"{self.call['function']['name']}({arguments})"})


def in_call_order(messages: Conversation, *, closed: bool) -> Conversation:
    """Follow each message's calls with one result apiece, in their order. A note stands for a missing one.

    A result that cannot take its call's place becomes text, so that it is not read as another call's.

    Args:
        closed: No new turn follows, so the calls of the last message need no results yet.
    """
    *earlier, last = messages
    is_waiting = closed and bool(calls_of(last))
    placed = list(_place(earlier if is_waiting else messages))
    return [item.message if isinstance(item, _Slot) else item for item in placed] + [last] * is_waiting


def _place(messages: Conversation) -> Iterator[Message | _Slot]:
    """Yield each call's slot at once. Later messages fill it."""
    slots: dict[str | None, deque[_Slot]] = {}  # of the latest calls with each id; the last one always stays
    batch: dict[str | None, deque[_Slot]] = {}  # those of the latest run of assistant messages
    turn = num_assistant_messages = 0
    has_calls = False  # since the last answer
    for index, message in enumerate(messages):
        if message["role"] != "tool":
            yield message
        if message["role"] == "assistant":
            num_assistant_messages += 1
            has_calls = bool(calls_of(message))
            turn += not has_calls
            if not (index and calls_of(messages[index - 1])):
                batch = {}
            for call in calls_of(message):
                slot = _Slot(call, turn)
                slots[call.get("id")] = batch.setdefault(call.get("id"), deque())
                slots[call.get("id")].append(slot)
                yield slot
        elif message["role"] == "tool":
            if (queue := slots.get(message.get("tool_call_id"))) is None:
                yield result_as_text(message) if has_calls else message
                continue
            slot = queue.popleft() if len(queue) > 1 else queue[0]
            # An answer, or a reaction to the call's first result, must not seem to have known of this one.
            if slot.turn != turn or (slot.results and slot.filled_at != num_assistant_messages):
                yield slot.quoting(message)
            else:
                slot.results.setdefault(message_text(message), message)
                slot.filled_at = num_assistant_messages
