"""``sampler.sample`` for tiny vocabularies on the CPU, where evaluating every token costs less than skipping some.

It uses NumPy, because each of the reference's hundreds of torch calls hands the GIL to the event loop.
"""

from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from paceline.engine.sampling.noise import dense_exponentials
from paceline.engine.sampling.sampler import Row, sample

MAX_VOCAB_SIZE = 2048


def sample_dense(logits: Tensor, rows: Sequence[Row]) -> Tensor:
    """Implements ``FastSampler`` for float32 logits."""
    scores: NDArray[np.floating] = logits.numpy()
    noisy = {index: row for index, row in enumerate(rows) if not row.params.greedy}
    if (
        scores.shape[1] > MAX_VOCAB_SIZE
        or any(row.truncated for row in noisy.values())
        or not np.isfinite(scores.max(axis=1)).all()
    ):
        return sample(logits, rows)
    tokens = scores.argmax(axis=1)  # the first of equal maxima
    if noisy:
        coordinates = [(row.params.seed, row.choice, row.position) for row in noisy.values()]
        scores = scores[list(noisy)] / np.array([[row.params.temperature] for row in noisy.values()], np.float64)
        tokens[list(noisy)] = (scores - np.log(dense_exponentials(coordinates, scores.shape[1]))).argmax(axis=1)
    return torch.from_numpy(tokens)
