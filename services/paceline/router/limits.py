"""How many of a thing a request may bring, over HTTP and gRPC alike. Counted before any of them is looked at."""

from __future__ import annotations

from collections.abc import Iterable

from paceline.types.errors import InvalidRequest
from paceline.types.params import MAX_BAD_WORDS, MAX_LOGIT_BIASES, MAX_STOP_STRINGS, MAX_STOP_TOKEN_IDS
from paceline.types.requests import Model

MOST = {
    "messages": 4096,
    "tools": 128,
    "tool_calls": 128,
    "stop": MAX_STOP_STRINGS,
    "stop_token_ids": MAX_STOP_TOKEN_IDS,
    "logit_bias": MAX_LOGIT_BIASES,
    "bad_words": MAX_BAD_WORDS,
}
MOST_OTHERS = 1024  # fields of an object, parts of a message
UNKNOWN_CONTEXT = 2**17  # tokens, before there is a target
MAX_LOGPROBS_TOLD = 2**17  # in one piece: the router writes them in half a second, in which it does nothing else


def require_few(field: str, count: int, most: int | None = None) -> None:
    """Raise InvalidRequest if there are more than may be of that field."""
    most = most or MOST.get(field, MOST_OTHERS)
    if count > most:
        raise InvalidRequest(field, expected=f"at most {most}", got=count)


def require_tellable(field: str, tokens: int, likeliest: int | None) -> None:
    """Raise InvalidRequest if so many tokens have too many log probabilities to be told in one piece.

    Args:
        field: that asks for them.
        tokens: of all choices, at most.
        likeliest: tokens told beside each; None if nothing is.
    """
    count = 0 if likeliest is None else tokens * (likeliest + 1)
    if count > MAX_LOGPROBS_TOLD:
        hint = "fewer choices, tokens or likeliest ones would do, or a stream"
        raise InvalidRequest(field, expected=f"at most {MAX_LOGPROBS_TOLD} numbers in all", got=count, hint=hint)


def most_tellable(answers: int, likeliest: int) -> int:
    """How many tokens each of some answers may have for ``require_tellable``."""
    return max(1, MAX_LOGPROBS_TOLD // (answers * (likeliest + 1)))


def longest_context(models: Iterable[Model]) -> int:
    """How many token ids any model served could take."""
    return max((model.context_length for model in models), default=UNKNOWN_CONTEXT)
