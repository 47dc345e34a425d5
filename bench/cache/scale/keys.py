"""Numbered cache keys that are as evenly spread as real ones, and cheap to make by the million."""

import numpy as np
from numpy.typing import ArrayLike, NDArray
from paceline.cache.prefixes.blocks import KEY_BYTES

_WORDS = KEY_BYTES // 8


def key_rows(numbers: ArrayLike) -> NDArray[np.uint8]:
    """Return one key per row. The mixing function, SplitMix64's, is a bijection, so keys are distinct."""
    words = (np.asarray(numbers, np.int64)[:, None] * _WORDS + np.arange(1, _WORDS + 1)).astype(np.uint64)
    for multiplier, shift in ((0x9E3779B97F4A7C15, 30), (0xBF58476D1CE4E5B9, 27), (0x94D049BB133111EB, 31)):
        words *= np.uint64(multiplier)
        words ^= words >> np.uint64(shift)
    return words.view(np.uint8)


def make_keys(numbers: ArrayLike) -> list[bytes]:
    return [row.tobytes() for row in key_rows(numbers)]
