"""Extends many sequences of a draft model by several tokens in one call, with arrays as input and output."""

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from paceline.engine.interface import DraftSequence

Ints = NDArray[np.int64]
Floats = NDArray[np.floating]


def ranges(starts: Ints, counts: Ints) -> Ints:
    """Concatenate the ranges of ``counts`` numbers from ``starts``."""
    shifts = (starts + counts - np.add.accumulate(counts)).repeat(counts)
    return shifts + np.arange(len(shifts))


def runners_up_among(likeliest: Ints, probabilities: Floats, sampled: Ints) -> tuple[Ints, Floats]:
    """Return each row's other tokens, and their odds against the sampled one. They are 0 if that is not among them."""
    is_sampled = likeliest == sampled[:, None]
    own = (probabilities * is_sampled).sum(1, keepdims=True)
    others = np.arange(len(sampled))[:, None], is_sampled.argsort(kind="stable")[:, :-1]
    return likeliest[others], probabilities[others] / np.where(own > 0, own, np.inf)


class ChainBatch(NamedTuple):
    """The columns have one entry for each sequence."""

    sequences: Sequence[DraftSequence]  # only their ids and sampling options are valid
    starts: Ints  # the position of the first pending token
    counts: Ints  # of pending tokens
    pending: Ints  # of all sequences
    lengths: Ints  # the tokens to sample, from 1 to ``num_steps``
    num_steps: int
    num_runners_up: int

    def filled_sequences(self) -> Sequence[DraftSequence]:
        """Copy the columns into the sequences, for engines that take those."""
        pending = self.pending.tolist()
        offset = 0
        for sequence, start, count in zip(self.sequences, self.starts.tolist(), self.counts.tolist(), strict=True):
            sequence.start = start
            sequence.pending = pending[offset : offset + count]
            sequence.num_runners_up = self.num_runners_up
            offset += count
        return self.sequences


class Chains(NamedTuple):
    """Arrays of [sequences, steps]. Entries beyond a sequence's length mean nothing."""

    tokens: Ints  # negative where none could be sampled
    confidences: Floats  # the model's own
    runners_up: Ints  # with a third axis, likeliest first
    odds: Floats  # of each runner-up against the sampled token; 0 if there is none
    duration_s: float = 0.0

    @classmethod
    def empty(cls, batch: ChainBatch) -> Chains:
        shape = len(batch.sequences), batch.num_steps
        wide = (*shape, batch.num_runners_up)
        return cls(np.zeros(shape, np.int64), np.zeros(shape), np.zeros(wide, np.int64), np.zeros(wide))

    def set_runners_up(self, index: int, step: int, runners_up: Sequence[tuple[int, float]]) -> None:
        for rank, (token, odds) in enumerate(runners_up[: self.odds.shape[2]]):
            self.runners_up[index, step, rank] = token
            self.odds[index, step, rank] = odds


@runtime_checkable
class ChainStepper(Protocol):
    """Runs several steps without waiting for the device in between, for sequences without logits processors."""

    def start(self, batch: ChainBatch, clock: Callable[[], float]) -> Callable[[], Chains]:
        """Enqueue the first step. The returned function runs the others, and waits for all of them; it may be dropped.

        Tokens are sampled as by ``Engine.step``. The KV cache then holds the pending ones and all samples but the last.
        """
