"""Seeded shuffling, weighted choice and interleaving."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from random import Random
from typing import TypeVar

T = TypeVar("T")


def shuffled(rng: Random, items: Sequence[T]) -> list[T]:
    return rng.sample(items, len(items))


def weighted_choice(rng: Random, weighted: Sequence[tuple[float, T]]) -> T:
    return rng.choices([item for _, item in weighted], [weight for weight, _ in weighted])[0]


def repeatedly(make: Callable[[], T]) -> Iterator[T]:
    while True:
        yield make()


def interleave(rng: Random, *weighted: tuple[float, Iterator[T]]) -> Iterator[T]:
    """Take each item from a stream chosen by weight, until all streams are exhausted."""
    streams = list(weighted)
    while streams:
        chosen = weighted_choice(rng, streams)
        try:
            yield next(chosen)
        except StopIteration:
            streams = [(weight, stream) for weight, stream in streams if stream is not chosen]
