"""Checks at start-up that a tokenizer's prompts are ones that its model accepts."""

import contextlib

from paceline.common.types.errors import InvalidRequest
from paceline.text.codec import TextCodec

_SHORTEST = "a"
_ORDINARY = "What is the time of the next high water?"


def check_prompts(codec: TextCodec, vocab_size: int, context_length: int) -> list[str]:
    """Return a warning if either completions or chats would fail. Raises InvalidRequest if neither would work."""
    faults = {"completions": _fault(codec, vocab_size, context_length, _SHORTEST, _ORDINARY, special=True)}
    with contextlib.suppress(InvalidRequest):  # a template may be missing, or need another kind of conversation
        chats = [codec.render_chat([{"role": "user", "content": text}]) for text in (_SHORTEST, _ORDINARY)]
        faults["chats"] = _fault(codec, vocab_size, context_length, chats[0], chats[1], special=False)
    if all(faults.values()):
        hint = "check that its tokenizer, configuration and weights belong together"
        raise InvalidRequest("model", problem=f"it cannot answer any request: {faults['completions']}", hint=hint)
    return [f"{kind} will be refused: {fault}" for kind, fault in faults.items() if fault]


def _fault(
    codec: TextCodec, vocab_size: int, context_length: int, shortest: str, ordinary: str, *, special: bool
) -> str:
    try:
        length, tokens = len(codec.encode(shortest, special=special)), codec.encode(ordinary, special=special)
        if not codec.encode(_ORDINARY, special=False):
            return "the tokenizer gives no tokens for text"
    except Exception as error:  # noqa: BLE001  # the library raises nothing more specific
        return f"the tokenizer fails: {error}"
    if not tokens:
        return "the prompt is empty"
    if max(tokens) >= vocab_size:
        return f"the tokenizer gives token {max(tokens)}, but the weights have only {vocab_size} tokens"
    if length >= context_length:
        return f"the shortest prompt has {length} tokens, which fills the context of {context_length}"
    return ""
