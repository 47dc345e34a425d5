"""Formats log probabilities: OpenAI's two output formats and vLLM's prompt format. Unspecified details follow vLLM."""

import unicodedata
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from paceline.common.types.messages import TokenLogprobs
from paceline.text.output_processor import TokenReader

_MAX_DROPPED_CHARS = 8  # between two tokens, such as the whitespace that a marker absorbs
MIN_LOGPROB = -9999.0  # OpenAI's substitute for minus infinity, which JSON cannot represent
NO_LOGPROBS = TokenLogprobs(0.0, 0, (), ())  # marks the first prompt token, which has no context; reported as null


def _id_label(token: int) -> str:
    return f"token_id:{token}"


@dataclass(slots=True)
class TokenCursor:
    """A position in a token sequence. A token's text depends on the tokens before it, so it is decoded in context."""

    reader: TokenReader | None  # None if the model has no tokenizer
    as_ids: bool = False  # show ids instead of text
    skips_special: bool = False  # the output's text omits special tokens
    text_offset: int = 0  # the cursor's position in the returned text, in characters
    echoed_text: str = ""  # the prompt, if the returned text begins with it
    num_echoed_tokens: int = 0  # those of its tokens that the cursor has yet to pass

    def decode(self, token: int) -> str:
        """Return the text that ``token`` would have at this position, without advancing."""
        return _id_label(token) if self.as_ids or self.reader is None else self.reader.read(token)

    def advance(self, token: int) -> None:
        if self.reader is None:
            self.text_offset += len(_id_label(token))
            return
        piece, is_text = self.reader.feed(token), self.reader.is_text(token)
        if self.num_echoed_tokens:
            self.num_echoed_tokens -= 1
            self.text_offset = self._end_in_prompt(piece, is_text=is_text)
        elif is_text or not self.skips_special:
            self.text_offset += len(piece)

    def _end_in_prompt(self, piece: str, *, is_text: bool) -> int:
        """The prompt is echoed as it was sent, but a tokenizer adds tokens such as BOS, and may normalise the text."""
        text, start = self.echoed_text, self.text_offset
        if not self.num_echoed_tokens:
            return len(text)
        spellings = (piece, piece.removeprefix(" "), unicodedata.normalize("NFD", piece))
        for spelling in spellings:
            if text.startswith(spelling, start):
                return start + len(spelling)
        if not is_text:
            return start
        found = text.find(piece, start, start + len(piece) + _MAX_DROPPED_CHARS)
        return min(max(found, start) + len(piece), len(text))

    def walk(self, tokens: Sequence[int], logprobs: Sequence[TokenLogprobs]) -> Iterator[tuple[int, TokenLogprobs]]:
        """Yield each token with its log probabilities while the cursor is at that token."""
        for token, scores in zip(tokens, logprobs, strict=True):
            yield token, scores
            self.advance(token)


def completion_logprobs(
    tokens: Sequence[int], logprobs: Sequence[TokenLogprobs], cursor: TokenCursor
) -> dict[str, Any]:
    """Return parallel lists. As in OpenAI's API, ``top_logprobs`` includes the sampled token."""
    result: dict[str, Any] = {"tokens": [], "token_logprobs": [], "top_logprobs": [], "text_offset": []}
    for token, scores in cursor.walk(tokens, logprobs):
        top: dict[str, float] = {}
        for candidate, logprob in [(token, scores.logprob), *_top(scores)]:
            text = cursor.decode(candidate)
            # If several tokens have the same text, the first keeps it and the others are listed by id.
            key = text if text not in top or candidate == token else _id_label(candidate)
            top.setdefault(key, max(logprob, MIN_LOGPROB))
        result["tokens"].append(cursor.decode(token))
        result["token_logprobs"].append(None if scores is NO_LOGPROBS else max(scores.logprob, MIN_LOGPROB))
        result["top_logprobs"].append(None if scores is NO_LOGPROBS else top)
        result["text_offset"].append(cursor.text_offset)
    return result


def chat_logprobs(tokens: Sequence[int], logprobs: Sequence[TokenLogprobs], cursor: TokenCursor) -> dict[str, Any]:
    def entry(token: int, logprob: float) -> dict[str, Any]:
        text = cursor.decode(token)
        return {"token": text, "logprob": max(logprob, MIN_LOGPROB), "bytes": list(text.encode())}

    content = [
        entry(token, scores.logprob) | {"top_logprobs": [entry(*candidate) for candidate in _top(scores)]}
        for token, scores in cursor.walk(tokens, logprobs)
    ]
    return {"content": content, "refusal": None}


def prompt_logprobs(
    prompt: Sequence[int], logprobs: Sequence[TokenLogprobs], cursor: TokenCursor
) -> list[dict[str, Any] | None]:
    """Return null for the first token, then one object per position, keyed by token id with the prompt's token first.

    ``logprobs`` starts at the second token, and ``cursor`` must be at the start of the prompt.
    """

    def entry(token: int, logprob: float, rank: int) -> dict[str, Any]:
        return {"logprob": max(logprob, MIN_LOGPROB), "rank": rank, "decoded_token": cursor.decode(token)}

    cursor.advance(prompt[0])
    return [None] + [
        {str(token): entry(token, scores.logprob, scores.rank)}
        | {str(other): entry(other, logprob, rank) for rank, (other, logprob) in enumerate(_top(scores), start=1)}
        for token, scores in cursor.walk(prompt[1:], logprobs)
    ]


def _top(scores: TokenLogprobs) -> Iterator[tuple[int, float]]:
    return zip(scores.top_ids, scores.top_logprobs, strict=True)
