"""Masks the tokens that a model's makers forbid, such as Gemma 4's image and audio markers.

They are the same for every request, so a step masks them in all its rows at once. A logits processor for each request
would take it off the batched samplers.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from paceline.common.types.params import SuppressedTokens
from paceline.engine.sampling.sampler import Row


@contextmanager
def suppressing(tokens: SuppressedTokens, logits: Tensor, rows: Sequence[Row]) -> Iterator[None]:
    """Mask ``logits`` [R, V] in place within the block. They are then restored, since logprobs are the raw model's."""
    if not tokens:
        yield
        return
    columns = [*tokens.always, *tokens.at_start]
    with torch.inference_mode():
        saved = logits[:, columns]
        logits[:, list(tokens.always)] = -math.inf
        for index, row in enumerate(rows):
            if row.position == 0:
                logits[index, list(tokens.at_start)] = -math.inf
        try:
            yield
        finally:
            logits[:, columns] = saved
