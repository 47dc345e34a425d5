"""Seeded shuffling, weighted choice and interleaving."""

from collections.abc import Callable, Iterator, Sequence
from random import Random


def shuffled[T](rng: Random, items: Sequence[T]) -> list[T]:
    return rng.sample(items, len(items))


def weighted_choice[T](rng: Random, weighted: Sequence[tuple[float, T]]) -> T:
    return rng.choices([item for _, item in weighted], [weight for weight, _ in weighted])[0]


def repeatedly[T](make: Callable[[], T]) -> Iterator[T]:
    while True:
        yield make()


def interleave[T](rng: Random, *weighted: tuple[float, Iterator[T]]) -> Iterator[T]:
    """Take each item from a stream chosen by weight, until all streams are exhausted."""
    streams = list(weighted)
    while streams:
        chosen = weighted_choice(rng, streams)
        try:
            yield next(chosen)
        except StopIteration:
            streams = [(weight, stream) for weight, stream in streams if stream is not chosen]
