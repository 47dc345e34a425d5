"""The advisor's HTML report and the layout of its plots. A browser checks it in tests/e2e."""

import re
from dataclasses import replace

import pytest
from paceline.evaluation.advisor.advice import DrafterOption, Estimate, SkippedCandidate
from paceline.evaluation.advisor.report.html import render_html
from paceline.evaluation.advisor.report.plots import plots

from tests.unit.evaluation.advisor.sample_advice import SAMPLES, SOURCE, sample_advice


@pytest.mark.parametrize("name", SAMPLES)
def test_the_page_is_printable_and_starts_with_the_recommendation(name: str) -> None:
    page = render_html(SAMPLES[name])
    assert page.startswith("<!doctype html>")
    assert page.replace("\n", "").isprintable()
    assert re.findall("<h2[^>]*>(\\w+)", page)[0] == "Recommendation"
    assert not re.search("<(script|img|link)", page)


@pytest.mark.parametrize(
    "source", [SOURCE, "http://example.org", "javascript:alert(1)", "//example.org", "https://", "https://a\x1b"]
)
def test_only_an_https_source_is_a_link(source: str) -> None:
    skipped = SkippedCandidate(DrafterOption("suggested", "model", source=source), "too large")
    page = render_html(replace(SAMPLES["no candidates"], skipped=(skipped,)))
    assert re.findall('href="(.*?)"', page) == ([SOURCE] if source == SOURCE else [])


def test_every_table_and_the_recommendation_label_an_estimate() -> None:
    assert len(re.findall("<h2[^>]*>[^<]*ESTIMATE", render_html(sample_advice(is_estimate=True)))) == 4
    assert "ESTIMATE" not in render_html(sample_advice())


def test_marks_are_at_their_values_on_the_labelled_axis() -> None:
    advice = SAMPLES["typical"]
    load = advice.candidates[0].loads[0]
    for topic, gain in {"load": load.gain, "kind": load.gain_by_kind["chat"], "k": load.gain_by_k[1]}.items():
        plot = plots(advice)[topic]
        axis, ticks = (0, plot.x_ticks) if plot.is_horizontal else (1, plot.y_ticks)
        assert plot.baseline[0][axis] == pytest.approx(ticks["1"])
        value, (low, high), _ = plot.series[0].marks[0]
        top = max(ticks, key=float)
        per_percent = (float(top) - 1) / (ticks[top] - ticks["1"])
        read = [1 + (at[axis] - ticks["1"]) * per_percent for at in (value, low, high)]
        assert read == pytest.approx([gain.value, gain.low, gain.high])


def test_each_curve_joins_the_draft_lengths_of_its_candidate() -> None:
    series = plots(SAMPLES["typical"])["k"].series
    assert [len(each.lines) for each in series] == [7, 6, 5, 4]


def test_a_gain_of_exactly_one_has_an_axis() -> None:
    advice = SAMPLES["one of each"]
    (entry,) = advice.candidates
    flat = replace(entry, loads=(replace(entry.loads[0], gain=Estimate(1, 1, 1)),))
    assert plots(replace(advice, candidates=(flat,)))["load"].y_ticks["1"] == pytest.approx(50)
