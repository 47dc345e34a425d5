"""A view of a session's text followed by tokens that are not committed, which avoids copying a long context."""

from __future__ import annotations

from collections.abc import Sequence
from typing import overload


class ExtendedText(Sequence[int]):
    """``tokens[:length]``, then ``extension``. Indices must not be negative, and slices must have no step."""

    def __init__(self, tokens: Sequence[int], length: int, extension: Sequence[int]) -> None:
        self._tokens = tokens
        self._length = length
        self._extension = extension

    def __len__(self) -> int:
        return self._length + len(self._extension)

    @overload
    def __getitem__(self, index: int) -> int: ...
    @overload
    def __getitem__(self, index: slice) -> list[int]: ...
    def __getitem__(self, index: int | slice) -> int | list[int]:
        length = self._length
        if isinstance(index, int):
            return self._tokens[index] if index < length else self._extension[index - length]
        start, stop, _ = index.indices(len(self))
        committed = self._tokens[start : min(stop, length)]
        return [*committed, *self._extension[max(0, start - length) : max(0, stop - length)]]
