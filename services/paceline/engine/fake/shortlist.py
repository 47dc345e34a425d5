"""Gumbel-max scores of the fake model's likely tokens: letters, space and EOS. Skipping the rest saves CPU time."""

from collections.abc import Sequence
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from paceline.engine.fake.tokenizer import IM_END, TEXT_TOKENS, VOCAB_SIZE
from paceline.engine.sampling.noise import token_exponentials

SHORTLIST = np.array([*TEXT_TOKENS, IM_END])
_SHORTLIST_MASK = np.where(np.isin(np.arange(VOCAB_SIZE), SHORTLIST), -np.inf, 0).astype(np.float32)
_SPAN = 128  # positions whose noise is computed together, since NumPy's overhead would dominate a single one
_CACHED_SPANS = 512  # two for each request of a full batch


def shortlist_scores(
    logits: NDArray[np.float32], coordinates: Sequence[tuple[int, int, int]], temperatures: NDArray[np.float64]
) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Return the scores of ``SHORTLIST``, and an upper bound [R, 1] on those of all other tokens.

    Takes logits [R, VOCAB_SIZE], R tuples of seed, choice and position, and temperatures [R, 1].
    """
    highest_other = (logits + _SHORTLIST_MASK).max(axis=1)
    columns = np.column_stack((logits.take(SHORTLIST, axis=1), highest_other))
    noise = []
    for seed, choice, position in coordinates:
        start = max(0, position - (position + seed) % _SPAN)  # the seed spreads a batch's spans over the steps
        noise.append(_gumbel_span(seed, choice, start)[position - start])
    scores = columns / temperatures + np.array(noise)
    return scores[:, :-1], scores[:, -1:]


@lru_cache(maxsize=_CACHED_SPANS)
def _gumbel_span(seed: int, choice: int, start: int) -> NDArray[np.float64]:
    coordinates = np.tile(np.array((seed, choice, start), np.uint64), (_SPAN, 1))
    coordinates[:, 2] = np.arange(start, start + _SPAN)
    exponentials = np.column_stack(token_exponentials(coordinates, SHORTLIST, VOCAB_SIZE))
    return np.ascontiguousarray(-np.log(exponentials))
