"""Samples several versions in turn, and judges the ratios of their times."""

import itertools
import statistics
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from pathlib import Path

from bench.compare.versions import REFERENCE, RELEASE
from bench.lib import stats
from bench.lib.checkout import THIS
from bench.lib.progress import log_elapsed

GOAL = 1.03
_RELEASE_SHARE = 0.5  # of the first trial; the rest goes to the two versions that decide
_RETRIAL_SHARE = 0.4  # of the first trial's duration; a retrial has fewer versions and measures
_MIN_TURNS = 6

Measure = Callable[[int], float]
"""Takes a sample, and returns seconds. Its argument numbers the turn, in which all versions get the same input."""
Samples = dict[Path, list[float]]  # by checkout


@dataclass(frozen=True, slots=True)
class Case:
    start: Callable[[Path], AbstractContextManager[Mapping[str, Measure]]]  # runs the processes of one checkout
    duration_s: float  # of sampling, so that a slow machine takes fewer samples instead of more time
    limit: float


def compare(case: Case, checkouts: Mapping[str, Path], *, quick: bool = False) -> bool:
    """Print a case's figures, and return whether all are within the limit. A quick run is too noisy to judge."""
    this = checkouts[THIS]
    reference = checkouts[REFERENCE]
    release = checkouts[RELEASE]
    first = _trial(case, list(dict.fromkeys([this, reference, release])), 0 if quick else case.duration_s)
    trials = {name: [_ratio(samples[this], samples[reference])] for name, samples in first.items()}
    while not quick and (undecided := [name for name, ratios in trials.items() if _is_undecided(ratios, case.limit)]):
        log_elapsed(f"measuring again: {'; '.join(undecided)}")
        for name, samples in _trial(case, [reference, this], _RETRIAL_SHARE * case.duration_s, undecided).items():
            trials[name].append(_ratio(samples[this], samples[reference]))
    passed = True
    for name, samples in first.items():
        print(f"{name}: {stats.millis(samples[this])} ms in {len(samples[this])} samples")
        to_release = _ratio(samples[this], samples[release])
        print(f"  time as a multiple of the release's: {to_release}; {_goal_verdict(to_release)}")
        within = statistics.median(map(float, trials[name])) <= case.limit
        verdict = stats.limit_verdict(case.limit, within=within, enforced=not quick)
        print(f"  time as a multiple of the reference's: {', then '.join(map(str, trials[name]))}; {verdict}")
        passed &= within or quick
    return passed


def _trial(case: Case, checkouts: Sequence[Path], duration_s: float, only: Collection[str] = ()) -> dict[str, Samples]:
    """Start new processes, and return the samples of each measure that all have. A third checkout stops early."""
    with ExitStack() as stack:
        measures = {}
        for checkout in checkouts:
            log_elapsed(f"starting {checkout}")
            measures[checkout] = stack.enter_context(case.start(checkout))
        names = only or [name for name in measures[checkouts[0]] if all(name in known for known in measures.values())]
        samples: dict[str, Samples] = {name: {checkout: [] for checkout in checkouts} for name in names}
        log_elapsed("sampling")
        turns = itertools.count()
        for checkout, name in itertools.product(checkouts, names):
            measures[checkout][name](-1)  # warm-up
        for active, share in ((checkouts, _RELEASE_SHARE), (checkouts[:2], 1 - _RELEASE_SHARE)):
            for order in _orders(active, share * duration_s):
                turn = next(turns)
                for name, checkout in itertools.product(names, order):
                    samples[name][checkout].append(measures[checkout][name](turn))
    return samples


def _orders(checkouts: Sequence[Path], duration_s: float) -> Iterator[Sequence[Path]]:
    """Cycle through all orders, so that no version gains from its place."""
    deadline = time.monotonic() + duration_s
    orders = itertools.cycle(itertools.permutations(checkouts))
    yield from itertools.islice(orders, _MIN_TURNS)
    while time.monotonic() < deadline:
        yield next(orders)


def _ratio(ours: Sequence[float], theirs: Sequence[float]) -> stats.Interval:
    ratio = stats.median([one / other for one, other in zip(ours, theirs, strict=False)])
    assert isinstance(ratio, stats.Interval), "_MIN_TURNS gives an interval"
    return ratio


def _is_undecided(ratios: Sequence[stats.Interval], limit: float) -> bool:
    if len(ratios) == 1:
        return ratios[0].value > (1 + limit) / 2
    num_beyond = sum(ratio.value > limit for ratio in ratios)
    return 2 * num_beyond == len(ratios)


def _goal_verdict(ratio: stats.Interval) -> str:
    return f"goal of {GOAL:g} {'met' if ratio.value <= GOAL else 'MISSED'}"
