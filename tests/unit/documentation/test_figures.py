import pytest

from tools.docs.figures.reports import Excerpt, MissingFigureError, Reports

BODY = """\
plain: 8.25 (7.93–8.3) tokens/s
bar: 4 streams, speed at least 0.97: 1.11 met
bar: 32 streams, speed at least 0.97: 0.955 [0.86, 1.07] MISSED; within its limit of 0.8
bar: 64 streams, speed at least 0.97: not measured MISSED
bar: responses at least 1e+05: 100,000 met
tokens/s              plain  default
two-tides  knowledge   8.00    12.00
flat-loaf  follow-up  10.00     9.00
printed estimate: 1.3
against a peer: 1.22 (0.9–1.4); pairs at most 6 minutes apart
"""


@pytest.fixture
def reports(tmp_path):
    processors = {"first": "AMD EPYC 25 17 1", "same": "AMD EPYC 25 17 1", "elsewhere": "Novel 1 2 3"}
    for name, processor in processors.items():
        header = f"python -m bench {name} --cases plain\ncommit 0123456789ab, 2026-01-01\n{processor}, 2 CPUs\n"
        (tmp_path / f"{name}.txt").write_text(header + BODY, encoding="utf-8")
    return Reports(tmp_path)


@pytest.mark.parametrize(
    ("landmarks", "figure"),
    [
        (["plain"], "8.25 (7.93–8.3)"),
        (["bar:"], "1.11"),
        (["32 streams", "speed"], "0.955 [0.86, 1.07]"),
        (["responses"], "100,000"),
        (["a peer"], "1.22 (0.9–1.4)"),
    ],
)
def test_a_figure_is_the_measurement_and_not_a_number_of_its_label(reports, landmarks, figure):
    assert str(reports.read("first", *landmarks)) == figure


def test_a_figure_has_a_value_without_its_interval(reports):
    assert reports.read("first", "plain").value == "8.25"


@pytest.mark.parametrize("landmarks", [["8 streams"], ["32 streams", "plain:"], ["64 streams"], ["tokens/s"]])
def test_a_missing_figure_is_not_taken_from_another_line(reports, landmarks):
    with pytest.raises(MissingFigureError, match="first"):
        str(reports.read("first", *landmarks))


def test_a_run_with_wrong_output_is_not_quoted(reports, tmp_path):
    with (tmp_path / "first.txt").open("a") as report:
        report.write("bar: tokens that differ from plain decoding: 3 of 512 MISSED\n")
    with pytest.raises(ValueError, match="3 of 512"):
        reports.read("first", "plain")


def test_a_caption_covers_the_reports_read_since_the_last_one(reports):
    reports.read("first")
    reports.read("same")
    assert reports.caption() == "Reports: `first`, `same` (AMD Zen 4)."
    reports.read("elsewhere")
    assert reports.caption() == "Reports: `elsewhere` (Novel 1 2 3)."


def test_every_processor_behind_a_plot_is_named(reports):
    reports.read("first")
    reports.read("same")
    assert reports.processors() == "AMD Zen 4"
    reports.read("elsewhere")
    assert reports.processors() == "AMD Zen 4 and Novel 1 2 3"


def test_a_measure_that_a_run_left_out_says_so(reports):
    assert reports.read("first").if_measured("bar: 4 streams") == "1.11"
    assert reports.read("first").if_measured("bar: 8 streams") == "not measured"


def test_large_numbers_are_spelled_out():
    assert str(Excerpt("report", "1.23e+03 (998–1.58e+03) ms")) == "1230 (998–1580)"
