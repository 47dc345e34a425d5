"""The advisor's terminal report."""

from dataclasses import replace

import pytest
from paceline.evaluation.advisor.report.terminal import WIDTH, render_text

from tests.unit.evaluation.advisor.sample_advice import COMMAND, HOSTILE_SHOWN, NAMES, SAMPLES, SOURCE, sample_advice


def rows(text: str) -> list[str]:
    return [" ".join(line.split()) for line in text.splitlines()]


@pytest.mark.parametrize("name", sorted(SAMPLES.keys() - {"hostile"}))
def test_lines_fit_except_commands_and_urls_which_stay_whole(name: str) -> None:
    *lines, last = render_text(SAMPLES[name]).splitlines()
    assert last.strip() == COMMAND
    assert [line for line in lines if len(line) > WIDTH and not line.endswith(SOURCE)] == []


def test_the_tables_hold_the_predictions() -> None:
    shown = rows(render_text(SAMPLES["typical"]))
    assert "1 plain decoding 1.00 12.0 23.1 2.18 GB –" in shown
    assert "1 SmolLM2-135M-Instruct 1.70 (1.60–1.80) 20.4 13.6 2.45 GB 3" in shown
    assert "32 self 0.88 (0.83–0.93) 120 2.32 3.49 GB none" in shown
    assert "code 12 1.87 (1.76–1.98) 1.64 (1.54–1.73) 0.97 (0.91–1.03) 1.01 (0.95–1.07)" in shown
    assert "self 1.02 1.07 1.09 1.07 1.02 – – –" in shown
    assert "- Qwen3-0.6B: its tokenizer differs from the target's" in shown
    assert f"- {NAMES[0]}: {SOURCE}" in shown


def test_kinds_and_draft_lengths_are_shown_at_the_recommended_load() -> None:
    advice = SAMPLES["typical"]
    shown = rows(render_text(replace(advice, recommendation=replace(advice.recommendation, streams=32))))
    assert "Predicted gain by kind of prompt at 32 streams" in shown
    assert any(row.startswith("self 0.80") for row in shown)


def test_columns_that_do_not_fit_continue_in_another_table() -> None:
    headers = [row.split()[1:] for row in rows(render_text(SAMPLES["many"])) if row.startswith("Kind ")]
    assert len(headers) > 1
    assert [name for header in headers for name in header] == ["Prompts", *(f"draft-{n}" for n in range(10))]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("typical", [f"Recommendation: Speculate with {NAMES[0]}", "Predicted gain 1.70 (1.60–1.80)"]),
        ("estimate", ["Estimated gain 1.70 (1.60–1.80)", "paceline train"]),
        ("losses", ["Recommendation: Do not speculate", "Load 64 concurrent requests"]),
    ],
)
def test_the_recommendation_follows_the_notes(name: str, expected: list[str]) -> None:
    assert set(expected) <= set(rows(render_text(SAMPLES[name]).partition("\nNotes\n")[2]))


def test_every_table_and_the_recommendation_label_an_estimate() -> None:
    labelled = [row for row in rows(render_text(sample_advice(is_estimate=True))) if "ESTIMATE" in row]
    assert [row.split()[0] for row in labelled] == [*["Predicted"] * 3, "Recommendation"]
    assert "estimate" not in render_text(sample_advice()).lower()


def test_cost_is_in_machine_hours_unless_there_is_a_price() -> None:
    assert "in machine-hours" in render_text(sample_advice())
    assert "at 2.5 per machine-hour" in render_text(replace(sample_advice(), hourly_price=2.5))


def test_control_characters_and_surrogates_are_escaped() -> None:
    text = render_text(SAMPLES["hostile"])
    assert text.replace("\n", "").isprintable()
    assert text.endswith(HOSTILE_SHOWN)
