"""Bars are judged by the estimate."""

import math

import pytest

from bench.lib import stats
from bench.lib.stats import Interval


@pytest.mark.parametrize(
    ("estimate", "lower", "upper"),
    [
        (Interval(3, 2.5, 4), "met", "MISSED"),
        (Interval(2.1, 1, 3), "met (inconclusive)", "MISSED (inconclusive)"),
        (Interval(1.9, 1, 3), "MISSED (inconclusive)", "met (inconclusive)"),
        (2.0, "met", "met"),
        (None, "no data MISSED", "no data MISSED"),
        (math.nan, "no data MISSED", "no data MISSED"),
    ],
)
def test_verdicts(
    estimate: Interval | float | None, lower: str, upper: str, capsys: pytest.CaptureFixture[str]
) -> None:
    for judge, verdict in ((stats.at_least, lower), (stats.at_most, upper)):
        assert judge("gain", estimate, 2) is verdict.startswith("met")
        assert capsys.readouterr().out.rstrip().removesuffix("; FAILED").endswith(f" {verdict}")


def test_an_empty_set_of_bars_fails() -> None:
    assert not stats.bars({})


def test_the_median_has_an_interval_from_six_values() -> None:
    assert stats.median([]) is None
    assert stats.median(range(1, 6)) == 3
    assert stats.median(range(1, 7)) == Interval(3.5, 1, 6)
    assert stats.median(range(20, 0, -1)) == Interval(10.5, 6, 15)
