"""Log probabilities in OpenAI's two formats, and the prompt's in vLLM's. Where OpenAI leaves a choice, it is vLLM's."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from paceline.router.backend import TokenReader
from paceline.types.messages import TokenLogprobs

LEAST = -9999.0  # stands for minus infinity, which JSON does not have; OpenAI's number
FIRST = TokenLogprobs(0.0, 0, (), ())  # of a text's first token, which nothing comes before: told as null


def token_id(token: int) -> str:
    """A token told by its id, where its text isn't wanted, known or unique."""
    return f"token_id:{token}"


@dataclass(slots=True)
class Transcript:
    """The tokens told so far, in whose place the next one is read."""

    reader: TokenReader | None  # None: they have no text here
    ids: bool = False  # tell tokens by their ids
    length: int = 0  # characters told of them

    def read(self, token: int) -> str:
        """The next token, or one that might have been it."""
        return token_id(token) if self.ids or self.reader is None else self.reader.read(token)

    def follow(self, tokens: Sequence[int], logprobs: Sequence[TokenLogprobs]) -> Iterator[tuple[int, TokenLogprobs]]:
        """The tokens that come next, each read in its place, with its log probabilities."""
        for token, each in zip(tokens, logprobs, strict=True):
            yield token, each
            self.skip(token)

    def skip(self, token: int) -> None:
        """Go on after a token."""
        self.length += len(self.read(token))
        if self.reader is not None:
            self.reader.feed(token)


Logprobs = Callable[[Sequence[int], Sequence[TokenLogprobs], Transcript], dict[str, Any]]


def completion_logprobs(
    tokens: Sequence[int], logprobs: Sequence[TokenLogprobs], transcript: Transcript
) -> dict[str, Any]:
    """Parallel lists; the likeliest tokens are told with the token itself, as OpenAI does.

    A token's offset is the length of those told before it: its place in the text, but for special tokens and for bytes
    that are no text.
    """
    told: dict[str, Any] = {"tokens": [], "token_logprobs": [], "top_logprobs": [], "text_offset": []}
    for token, each in transcript.follow(tokens, logprobs):
        top: dict[str, float] = {}
        for other, value in [(token, each.logprob), *_top(each)]:
            text = transcript.read(other)
            # A text names the first token that reads so, the token itself before others.
            top.setdefault(text if text not in top or other == token else token_id(other), _finite(value))
        told["tokens"].append(transcript.read(token))
        told["token_logprobs"].append(None if each is FIRST else _finite(each.logprob))
        told["top_logprobs"].append(None if each is FIRST else top)
        told["text_offset"].append(transcript.length)
    return told


def chat_logprobs(tokens: Sequence[int], logprobs: Sequence[TokenLogprobs], transcript: Transcript) -> dict[str, Any]:
    """One object per token."""

    def entry(token: int, logprob: float) -> dict[str, Any]:
        text = transcript.read(token)
        return {"token": text, "logprob": _finite(logprob), "bytes": list(text.encode())}

    content = [
        entry(token, each.logprob) | {"top_logprobs": [entry(other, value) for other, value in _top(each)]}
        for token, each in transcript.follow(tokens, logprobs)
    ]
    return {"content": content, "refusal": None}


def prompt_logprobs(
    prompt: Sequence[int], logprobs: Sequence[TokenLogprobs], transcript: Transcript
) -> list[dict[str, Any] | None]:
    """vLLM's: null for the first token, then by token id.

    Args:
        logprobs: of the second token and those after it.
        transcript: a new one.
    """
    transcript.skip(prompt[0])
    return [None] + [
        {
            str(other): {"logprob": _finite(value), "rank": rank, "decoded_token": transcript.read(other)}
            for rank, other, value in _ranked(token, each)
        }
        for token, each in transcript.follow(prompt[1:], logprobs)
    ]


def _top(each: TokenLogprobs) -> list[tuple[int, float]]:
    return list(zip(each.top_ids, each.top_logprobs, strict=True))


def _ranked(token: int, each: TokenLogprobs) -> list[tuple[int, int, float]]:
    """The token itself first; as one of the likeliest it comes again."""
    return [(each.rank, token, each.logprob), *((rank, *top) for rank, top in enumerate(_top(each), start=1))]


def _finite(value: float) -> float:
    return max(value, LEAST)
