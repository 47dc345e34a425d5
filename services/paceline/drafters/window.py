"""The part of a long text that a draft model reads: its opening and its end, joined into one shorter text.

Moving the cut costs a new prefill, so it moves rarely and in large strides. It depends only on lengths: questions about
one document, the turns of a chat and a resumed session therefore mostly find their text in the prefix cache.
"""

import sys
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from paceline.common.types.images import ImageSpan
from paceline.drafters.interface import DraftSession

_OPENING_DIVISOR = 16  # the opening holds the start of the chat template, and the first tokens are attention sinks


class Cut(NamedTuple):
    """The positions that are left out: those of the prompt's images, and then a stretch of the rest."""

    start: int
    length: int
    images: Sequence[ImageSpan] = ()  # a draft model cannot see them, and their placeholders would only mislead it

    @property
    def num_skipped(self) -> int:
        return self.length + _num_image_tokens(self.images)

    def apply(self, tokens: Sequence[int]) -> list[int]:
        kept = list(tokens)
        for image in reversed(self.images):
            del kept[image.start : image.end]
        del kept[self.start : self.start + self.length]
        return kept

    def view(self, session: DraftSession) -> DraftSession:
        """Return the session as the model's KV cache sees it."""
        if not (self.length or self.images):
            return session
        return replace(session, tokens=self.apply(session.tokens), prompt_len=self.num_kept(session.prompt_len))

    def num_kept(self, prefix_len: int) -> int:
        """``prefix_len`` includes all images."""
        prefix_len -= _num_image_tokens(self.images)
        return max(min(prefix_len, self.start), prefix_len - self.length)


def _num_image_tokens(images: Sequence[ImageSpan]) -> int:
    return sum([image.end - image.start for image in images]) if images else 0


class Window:
    """Cuts a prompt to between half of ``size`` and ``size``, and lets the output extend it to twice ``size``.

    Args:
        size: 0 cuts only what exceeds the capacity.
        capacity: the longest text after which the model can draft.
    """

    def __init__(self, size: int, capacity: int = sys.maxsize) -> None:
        self._size = max(1, min(size or capacity, capacity))
        self.max_len = max(1, min(2 * self._size, capacity))

    def cut(self, prompt_len: int, text_len: int, images: Sequence[ImageSpan] = ()) -> Cut:
        prompt_len -= _num_image_tokens(images)
        text_len -= _num_image_tokens(images)
        length = self._excess(min(prompt_len, text_len), self._size)
        length += self._excess(text_len - length, self.max_len)
        return Cut(max(1, self._size // _OPENING_DIVISOR), length, images)

    def of_prompt(self, prompt: Sequence[int]) -> list[int]:
        return self.cut(len(prompt), len(prompt)).apply(prompt)

    def _excess(self, length: int, limit: int) -> int:
        """Return how much to drop to get within the limit, in whole strides that leave over half of the size."""
        stride = limit - self._size // 2
        return -(-max(0, length - limit) // stride) * stride
