"""The bar that speculative outputs equal those of plain decoding."""

import pytest

from bench.speculation.equality import EqualityCheck


@pytest.mark.parametrize(("speculative", "met"), [([1, 2], True), ([1, 3], False), ([1], False), ([1, 2, 3], False)])
def test_a_changed_missing_or_extra_token_fails(speculative, met):
    check = EqualityCheck()
    check.compare([1, 2], speculative, "first")
    check.compare([4], [4], "second")
    assert check.judge() is met


def test_comparing_nothing_fails():
    assert not EqualityCheck().judge()
