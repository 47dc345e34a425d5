"""``bench pace``: its computed baseline, its figures and its choice of cases."""

from collections import Counter

import pytest

from bench.serving.pace.__main__ import parse_options
from bench.serving.pace.clients import Answer, parse_stream
from bench.serving.pace.fake import engine_share
from bench.serving.pace.replayed import best_in_engine, in_engine_s
from bench.serving.pace.samples import Sample, judge, ratios, tokens_per_s
from bench.speculation.replay.recording import Position, long_answers

HIT, MISS = Position(0, [0.9]), Position(3, [0.4])


def test_in_engine_drafting_stops_at_a_miss_and_never_drafts_the_last_token():
    # The prefill, two accepted drafts and a bonus token, a rejected round, and a round with one draft.
    output = [MISS, HIT, HIT, MISS, MISS, HIT, HIT]
    assert in_engine_s(output, 2) == pytest.approx((8 + 11 + 11 + 9.5) / 1e3)


@pytest.mark.parametrize(("output", "ms", "k"), [([MISS] * 5, 40, 0), ([MISS, *[HIT, HIT, MISS] * 3], 41, 2)])
def test_the_baseline_uses_its_best_k(output, ms, k):
    assert best_in_engine([output]) == (pytest.approx(ms / 1e3), k)


def sample_of(*lengths, **counts):
    return Sample(1.0, [Answer("", length, 0.01) for length in lengths], Counter(counts), {})


def test_accepted_drafts_do_not_raise_the_share_of_the_engines_rate():
    assert engine_share(sample_of(125, 125, accepted_tokens=50)) == pytest.approx(0.8)


@pytest.mark.usefixtures("required_goals")
def test_a_bar_judges_the_median_of_the_pairs():
    values = ratios(tokens_per_s, [*map(sample_of, (9, 18, 60))], [*map(sample_of, (10, 20, 30))])
    assert judge("x", values, 0.89)
    assert not judge("x", values, 0.97)


def test_every_long_answer_has_the_whole_recording():
    assert long_answers([[1, 2, 3], [4]], 2) == [[1, 2, 3, 4], [3, 4, 1, 2]]


def test_only_a_complete_stream_counts():
    parts = [b'data: {"choices": [{"delta": {"con', b'tent": "ab"}}]}\n\n']
    parts.append(b'data: {"choices": [], "usage": {"completion_tokens": 2}}\n\ndata: [DONE]\n\n')
    response = [b"HTTP/1.1 200 OK\r\n\r\n", *(b"%x\r\n%s\r\n" % (len(part), part) for part in parts)]
    assert parse_stream(b"".join(response)) == ("ab", 2)
    with pytest.raises(RuntimeError, match="ended early"):
        parse_stream(b"".join(response[:-1]))


def test_cases_that_share_a_cluster_run_together():
    assert parse_options(["--cases", "faults,replayed,plain"]).cases == ["plain", "faults", "replayed"]


@pytest.mark.parametrize(("case", "message"), [("real", "compare --cases requests"), ("plan", "unknown case")])
def test_a_case_that_cannot_run_is_refused(case, message, capsys):
    with pytest.raises(SystemExit):
        parse_options(["--cases", case])
    assert message in capsys.readouterr().err
