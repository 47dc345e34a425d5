"""A session's committed text in the draft model's tokens, updated at a constant cost per round."""

from collections.abc import Sequence
from dataclasses import replace

from paceline.drafters.interface import DraftSession
from paceline.drafters.translation.fragments import RECENT_TOKENS, FragmentRates
from paceline.drafters.translation.spelling import split_partial_character, starts_inside_character
from paceline.drafters.translation.translator import Translator
from paceline.drafters.window import Cut

OPEN_TOKENS = 6  # the last tokens, which are encoded again when text is appended
_MAX_CHARACTER_TOKENS = 4


class DraftContext:
    """The text is spelled by the tokens of ``session``, followed by ``remainder``.

    The target may have stopped inside what would be one draft token. A model continues badly after a token that it has
    never seen cut there, so those bytes are left to it to draft again (token healing).

    Args:
        max_tokens: the most that the model reads. The middle of a far longer prompt is not translated.

    Attributes:
        session: the draft model's view of the session. It is a new object whenever its final tokens have changed.
        num_final: how many of its tokens no later text can change.
    """

    def __init__(self, translator: Translator, source: DraftSession, max_tokens: int) -> None:
        self._translator = translator
        self._source = source
        self._max_tokens = max_tokens
        self._num_read = 0  # of the source's tokens
        self.session = replace(source, tokens=[], images=())
        self.num_final = 0
        self.remainder = b""
        self.fragments = FragmentRates(translator)

    def update(self, base_len: int) -> None:
        """Translate up to the source's first ``base_len`` tokens."""
        if base_len == self._num_read:
            return
        self.fragments.observe(self._source.tokens[max(self._num_read, base_len - RECENT_TOKENS) : base_len])
        translator, draft = self._translator, self._translator.draft
        if not 0 < self._num_read < base_len:
            self._num_read, self.remainder = min(base_len, self._source.prompt_len), b""
            prompt = Cut(0, 0, self._source.images).apply(self._source.tokens[: self._num_read])
            self._restart(translator.draft_prompt(prompt, self._max_tokens))
        tokens = self.session.tokens
        added = translator.draft_text(self._source.tokens[self._num_read : base_len])
        text, partial = split_partial_character(draft.spell(tokens[self.num_final :]) + self.remainder + added)
        encoded = draft.encode_prefix(text)
        num_kept = len(encoded) - self._num_to_heal(encoded if self.num_final else encoded[1:], partial)
        tokens[self.num_final :] = encoded[:num_kept]
        self._num_read, self.remainder = base_len, draft.spell(encoded[num_kept:]) + partial
        self._finalise()

    def _restart(self, tokens: list[int]) -> None:
        self.session, self.num_final = replace(self.session, tokens=tokens, prompt_len=len(tokens)), 0
        self._finalise()

    def _finalise(self) -> None:
        tokens, pieces = self.session.tokens, self._translator.draft.pieces
        last = len(tokens) - OPEN_TOKENS
        if last > self.num_final:
            cuts = range(last, max(self.num_final - 1, last - _MAX_CHARACTER_TOKENS), -1)
            self.num_final = next((cut for cut in cuts if not starts_inside_character(pieces[tokens[cut]])), last)

    def _num_to_heal(self, tokens: Sequence[int], partial: bytes) -> int:
        """Count the last tokens that, with the ``partial`` character, may be the start of one longer token."""
        translator, suffix, count = self._translator, partial, 0
        for length, token in enumerate(reversed(tokens[-OPEN_TOKENS // 2 :]), 1):
            suffix = translator.draft.pieces[token] + suffix
            if suffix in translator.completions:
                count = length
        return count
