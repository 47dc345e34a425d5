"""Finds the text of each token. A verifier reports only the text of a whole round."""

from collections import deque
from collections.abc import Sequence

from paceline.common.types.messages import Verdict
from paceline.common.types.requests import SamplingRequest
from paceline.text.codec import TextCodec
from paceline.text.output_processor import Detokenizer

# A token's text depends on at most two earlier characters, of up to 4 tokens each. The rest allows for special tokens.
_REPLAYED_TOKENS = 16
_CONTEXT_TOKENS = 64


class TokenTexts:
    """Decodes one output as its verifier does, except that stop strings are neither held back nor removed.

    Args:
        committed: The output before a resumed stream.
    """

    def __init__(
        self, codec: TextCodec, sampling: SamplingRequest, prompt: Sequence[int], committed: Sequence[int] = ()
    ) -> None:
        self._codec = codec
        self._sampling = sampling
        self._recent = deque(prompt[-_CONTEXT_TOKENS:], maxlen=_CONTEXT_TOKENS)
        self._recent.extend(committed[-_CONTEXT_TOKENS:])
        self._num_undecoded = len(committed)  # the last tokens, which the detokenizer has not seen
        self._detokenizer: Detokenizer | None = None

    def of_round(self, verdict: Verdict) -> Sequence[str]:
        """Return the texts of the next round's tokens, or nothing if the round's text is that of its only token."""
        tokens = verdict.tokens
        if not tokens or (len(tokens) == 1 and not self._sampling.stop):
            self._recent.extend(tokens)
            self._num_undecoded += len(tokens)
            return ()
        detokenizer = self._catch_up()
        self._recent.extend(tokens)
        if verdict.finish is None:
            return list(map(detokenizer.feed, tokens))
        texts = list(map(detokenizer.feed, tokens[:-1]))
        is_hidden = verdict.finish.stop_token_id is not None and not self._sampling.include_stop_str_in_output
        last = "" if is_hidden else detokenizer.feed(tokens[-1])
        return [*texts, last + detokenizer.flush()]

    def _catch_up(self) -> Detokenizer:
        """Return a detokenizer that is positioned after the output so far."""
        if self._detokenizer is None or self._num_undecoded > _REPLAYED_TOKENS:
            self._num_undecoded = min(self._num_undecoded, _REPLAYED_TOKENS)
            context = list(self._recent)[: len(self._recent) - self._num_undecoded]
            self._detokenizer = self._codec.detokenizer(context, special=self._sampling.skip_special_tokens is False)
        while self._num_undecoded:
            self._detokenizer.feed(self._recent[-self._num_undecoded])
            self._num_undecoded -= 1
        return self._detokenizer
