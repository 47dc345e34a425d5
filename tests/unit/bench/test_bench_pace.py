"""``bench pace``: its computed baseline, its figures and its choice of cases."""

import pytest

from bench.serving.pace.__main__ import parse_options
from bench.serving.pace.fake import engine_share
from bench.serving.pace.replayed import best_in_engine, in_engine_s
from bench.serving.pace.samples import Figures, Sample, judge_ratio, measure_in_turn, tokens_per_s
from bench.speculation.replay.recording import Position

HIT, MISS = Position(0, [0.9]), Position(3, [0.4])


def test_in_engine_drafting_stops_at_a_miss_and_never_drafts_the_last_token():
    # The prefill, two accepted drafts and a bonus token, a rejected round, and a round with one draft.
    output = [MISS, HIT, HIT, MISS, MISS, HIT, HIT]
    assert in_engine_s(output, 2) == pytest.approx((8 + 11 + 11 + 9.5) / 1e3)


@pytest.mark.parametrize(("output", "ms", "k"), [([MISS] * 5, 40, 0), ([MISS, *[HIT, HIT, MISS] * 3], 41, 2)])
def test_the_baseline_uses_its_best_k(output, ms, k):
    assert best_in_engine([output]) == (pytest.approx(ms / 1e3), k)


def test_accepted_drafts_do_not_raise_the_share_of_the_engines_rate():
    assert engine_share(Sample(1.0, [(0,) * 125] * 2, 50, {})) == pytest.approx(0.8)


def test_a_bar_judges_the_median_of_the_unstreamed_pairs():
    ours, reference = Figures([9, 18, 60], 100), Figures([10, 20, 30], 1)
    assert judge_ratio("x", ours, reference, 0.89)
    assert not judge_ratio("x", ours, reference, 0.97)


async def test_only_the_last_load_is_streamed():
    async def setting(load, streamed):
        return Sample(2.0 if streamed else 1.0, [(0,)] * len(load), 0, {})

    figures = await measure_in_turn("x", {"a": setting}, [[[]] * n for n in (1, 2, 3)], tokens_per_s)
    assert figures == {"a": Figures([1, 2], 1.5)}


def test_cases_that_share_a_cluster_run_first():
    assert parse_options(["--cases", "faults,replayed,plain"]).cases == ["plain", "faults", "replayed"]


@pytest.mark.parametrize(("case", "message"), [("real", "compare --cases requests"), ("plan", "unknown case")])
def test_a_case_that_cannot_run_is_refused(case, message, capsys):
    with pytest.raises(SystemExit):
        parse_options(["--cases", case])
    assert message in capsys.readouterr().err
