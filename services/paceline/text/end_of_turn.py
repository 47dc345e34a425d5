"""Finds the tokens that end an answer, which a fine-tuned model's configuration often lacks."""

import re
from collections.abc import Collection, Mapping

from paceline.common.types.errors import PacelineError
from paceline.text.chat import ChatTemplate
from paceline.text.chat_format import detect_chat_format
from paceline.text.codec import load_tokenizer

_ANSWER = "answer7391"
_FOLLOW_UP = "question7391"
_CONVERSATION = (
    {"role": "user", "content": "Hello"},
    {"role": "assistant", "content": _ANSWER},
    {"role": "user", "content": _FOLLOW_UP},
)
_MARKER = re.compile(r"<[^<>]+>|\[[^\[\]]+\]")


def with_ends_of_turn(declared: Collection[int], files: Mapping[str, bytes]) -> list[int]:
    """Add the tokenizer's EOS to the declared ids, and the template's end of turn if it uses none of them.

    Raises InvalidRequest if a tokenizer file is malformed.
    """
    tokenizer, named = load_tokenizer(files)
    added = {token.content: token_id for token_id, token in tokenizer.get_added_tokens_decoder().items()}
    ends = set(declared)
    if named.get("eos_token") in added:
        ends.add(added[named["eos_token"]])
    end_texts = [text for text, token_id in added.items() if token_id in ends]
    if marker := _undeclared_end(ChatTemplate(files, named), added, end_texts):
        ends.add(added[marker])
    return sorted(ends)


def _undeclared_end(template: ChatTemplate, added: Mapping[str, int], end_texts: Collection[str]) -> str | None:
    """Return the added token that directly follows an answer, unless the turn may go on after it."""
    try:
        chat = template.render(_CONVERSATION)
    except PacelineError:  # the model cannot chat
        return None
    after_answer = chat.partition(_ANSWER)[2].partition(_FOLLOW_UP)[0]
    if any(text in after_answer for text in end_texts):
        return None
    marker = _MARKER.match(after_answer.lstrip())
    if marker is None or marker[0] not in added:
        return None
    # In gpt-oss, for example, the token after an earlier answer also separates the reasoning from the answer.
    reasoning = detect_chat_format(template, added).reasoning
    if reasoning is not None and marker[0] in reasoning.tags:
        return None
    return marker[0]
