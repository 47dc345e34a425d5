"""Bisection isolates failing items without affecting the others."""

import math
from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from paceline.common.runtime.threads.failure_isolation import isolate_failures


class PanicException(BaseException):
    """The BaseException that Rust extensions raise when they panic."""


@given(
    count=st.integers(0, 40),
    bad=st.sets(st.integers(0, 39), max_size=4),
    kind=st.sampled_from([ValueError, PanicException]),
)
@settings(max_examples=60)
def test_failing_items_are_isolated_and_the_rest_succeed(count: int, bad: set[int], kind: type[BaseException]) -> None:
    runs = 0

    def square(items: Sequence[int]) -> list[int]:
        nonlocal runs
        runs += 1
        if bad & set(items):
            raise kind("bad")
        return [item * item for item in items]

    served: list[int] = []
    failed: set[int] = set()
    for items, found in isolate_failures(square, range(count)):
        if isinstance(found, Exception):
            failed |= set(items)
            served += [item * item for item in items]
        else:
            served += found
    assert served == [item * item for item in range(count)]
    assert failed == bad & set(range(count))
    assert runs <= 1 + 2 * len(failed) * math.ceil(math.log2(max(2, count)))


def test_interruption_propagates() -> None:
    def stop(items: Sequence[int]) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        isolate_failures(stop, [1, 2])
