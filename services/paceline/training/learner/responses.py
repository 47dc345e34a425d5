"""Reads recorded responses, and divides them between training and evaluation."""

import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from paceline.common.files import completions
from paceline.common.files.completions import CapturedCompletion
from paceline.common.types.errors import InvalidRequest
from paceline.drafters.versions.state import LearningState
from paceline.drafters.versions.traffic import TrafficFile, list_traffic
from paceline.training.learner.run import CacheSummary

TRAINING, HELD_OUT = "training", "held-out"
MIN_RESPONSES = {HELD_OUT: 4, TRAINING: 1}  # distinct ones, in each cycle
_HELD_OUT_EVERY = 8
MAX_EVALUATED = 32  # each of recent and of earlier responses
_MAX_EARLIER_PER_NEW = 3


class TooFewResponses(Exception):
    """The cycle cannot both train and evaluate. The message says what it lacks."""


@dataclass(frozen=True, slots=True)
class Response:
    tenant: str
    completion: CapturedCompletion

    @property
    def tokens(self) -> tuple[int, ...]:
        return self.completion.prompt + self.completion.tokens

    @property
    def split(self) -> str:
        return split_of(self.completion.prompt)


def split_of(prompt: tuple[int, ...]) -> str:
    """Responses to one prompt are in the same split in every cycle."""
    return TRAINING if zlib.crc32(repr(prompt).encode()) % _HELD_OUT_EVERY else HELD_OUT


class Census:
    """Tells whether the waiting traffic is varied enough for a cycle. It reads each file once."""

    def __init__(self) -> None:
        self._found: dict[Path, set[tuple[str, int]]] = {}  # the split and hash of each response

    def shortfall(self, files: Iterable[TrafficFile]) -> str:
        """Say what the files lack; empty if nothing."""
        known, self._found = self._found, {}
        distinct: dict[str, set[int]] = {split: set() for split in MIN_RESPONSES}
        for file in files:
            found = known.get(file.path) or {(each.split, hash(each.tokens)) for each in _read(file)}
            self._found[file.path] = found
            for split, digest in found:
                distinct[split].add(digest)
            if not shortfall(distinct):
                break
        return shortfall(distinct)


def shortfall(splits: Mapping[str, Collection[object]]) -> str:
    """Say which split has too few responses; empty if none has."""
    for split, needed in MIN_RESPONSES.items():
        if len(splits[split]) < needed:
            return f"{len(splits[split])} of {needed} {split} responses"
    return ""


def select(folder: Path, state: LearningState, *, vocab_size: int, max_tokens: int) -> dict[str, list[Response]]:
    """Return the newest distinct responses that fit in ``max_tokens``, by split.

    Each split's minimum goes first. Raises TooFewResponses if that is not reached.
    """
    required: dict[str, list[Response]] = {split: [] for split in MIN_RESPONSES}
    others: list[Response] = []
    num_other_tokens = 0
    for response in _distinct(folder, state, vocab_size):
        if len(required[response.split]) < MIN_RESPONSES[response.split]:
            required[response.split].append(response)
        elif num_other_tokens < max_tokens:
            others.append(response)
            num_other_tokens += len(response.tokens)
        elif not shortfall(required):
            break
    selected: dict[str, list[Response]] = {split: [] for split in MIN_RESPONSES}
    for response in (*required[TRAINING], *required[HELD_OUT], *others):
        max_tokens -= len(response.tokens)
        if max_tokens < 0:
            break
        selected[response.split].append(response)
    require_enough(selected)
    return selected


def require_enough(splits: Mapping[str, Collection[object]]) -> None:
    if lacking := shortfall(splits):
        raise TooFewResponses(lacking)


def summarise(selected: Mapping[str, Sequence[Response]]) -> CacheSummary:
    everything = [*selected[TRAINING], *selected[HELD_OUT]]
    return CacheSummary(
        tenants=tuple(sorted({response.tenant for response in everything})),
        num_tokens=sum(len(response.tokens) for response in everything),
        num_trained_tokens=sum(len(response.completion.tokens) for response in selected[TRAINING]),
    )


def evaluated[T](held_out: Sequence[T]) -> Sequence[T]:
    """Return an even selection of bounded size, or nothing if there are too few to judge by."""
    if len(held_out) < MIN_RESPONSES[HELD_OUT]:
        return ()
    count = min(len(held_out), MAX_EVALUATED)
    return [held_out[index * len(held_out) // count] for index in range(count)]


def with_replay[T](new: Sequence[T], earlier: Sequence[T]) -> list[T]:
    """Earlier traffic is replayed so that it is not forgotten, but however much there is, a quarter or more is new."""
    num_repeats = len(earlier) // (_MAX_EARLIER_PER_NEW * len(new))
    return [*new, *earlier, *list(new) * num_repeats]


def _distinct(folder: Path, state: LearningState, vocab_size: int) -> Iterator[Response]:
    seen: set[int] = set()
    for file in list_traffic(folder):
        if not state.opted_in([file.tenant]):
            continue
        for response in _read(file):
            tokens = response.tokens
            if hash(tokens) not in seen and max(tokens) < vocab_size:
                seen.add(hash(tokens))
                yield response


def _read(file: TrafficFile) -> list[Response]:
    """Return the newest first."""
    try:
        stored = completions.load(file.path).completions
    except InvalidRequest:  # damaged, or pruned by a router
        return []
    return [Response(file.tenant, completion) for completion in reversed(stored)]
