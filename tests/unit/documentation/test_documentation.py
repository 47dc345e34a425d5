"""The documentation is accurate: referenced files exist, commands parse, and figures match the benchmark reports."""

from __future__ import annotations

import importlib
import re
import shlex
from itertools import takewhile
from pathlib import Path

import click
import pytest
from paceline.cli.main import paceline

from bench.catalogue import RUNS
from tests.unit.documentation.pages import PAGES, README, ROOT, blocks, rows
from tools.docs import cli_reference, generated

DOCS = ROOT / "docs"
MAKE_TARGETS = set(re.findall(r"^([a-z0-9-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
PROCESSORS = {
    "Ice Lake": "intel-r-xeon-r-processor-2-60ghz-6-106-6",
    "Zen 5": "amd-epyc-26-2-1",
    "Zen 4": "amd-epyc-25-17-1",
    "Zen 3": "amd-epyc-25-1-1",
}  # in the order of the columns
README_MEASURES = {
    "greedy decoding": "speedup on all prompts",
    "sampling, with thinking on": "speedup with the model's sampling defaults and thinking on",
    "greedy decoding with 8-bit weights": "speedup with w8a8 weights",
    "greedy decoding with 4-bit weights": "speedup with int4 weights",
    "a small edit to a 100-line file": "speedup on a small edit to a 100-line file",
    "whole requests, one at a time": "SmolLM3-3B, 1 request",
    "whole requests, 32 at once": "SmolLM3-3B, 32 requests at once",
    "whole requests with SmolLM2-360M as the target, at its worst load": r"SmolLM2-360M, \d+ request.*",
}
"""For each README row, up to any colon, a pattern for its rows on the benchmarks page. It quotes the lowest."""


def test_generated_pages_are_fresh(capsys: pytest.CaptureFixture[str]) -> None:
    assert generated.main(["--check"]) == 0, capsys.readouterr().out


def test_a_stale_page_is_reported_and_rewritten(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    assert generated._is_stale(page, "new", write=False)
    assert generated._is_stale(page, "new", write=True)
    assert not generated._is_stale(page, "new", write=False)


def test_every_setting_is_in_the_reference() -> None:
    text = (DOCS / "configuration.md").read_text()
    for name in ("verifier.engine.kv_tokens", "draft.continuation.ttl_s", "router.telemetry.otlp_endpoint"):
        assert f"| `{name}` | " in text


def test_the_readme_is_short() -> None:
    assert len(README.read_text().splitlines()) <= 200


def commands(page: Path) -> list[list[str]]:
    """Return a page's command lines, without comments and environment variables."""
    lines = "".join(blocks(page, "", "sh")).replace("\\\n", " ").splitlines()
    if page.name == "promises.md":
        lines += [
            command
            for *_, demonstration in rows(page.read_text())
            for command in re.findall(r"`([^`]+)`", demonstration)
        ]
    parts = [shlex.split(line, comments=True) for line in lines if re.match(r"\S*(?:paceline|make|python|curl) ", line)]
    return [[Path(first).name, *rest] for first, *rest in parts]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_documented_commands_parse(page: Path) -> None:
    for program, *arguments in commands(page):
        if program == "paceline":
            assert_command_parses(arguments)
        elif program == "make":
            assert arguments[0] in MAKE_TARGETS, arguments
        elif program == "python":
            assert arguments[0] == "-m"
            assert importlib.util.find_spec(arguments[1]), arguments
            if arguments[1] == "bench" and len(arguments) > 2:
                assert arguments[2] in {*RUNS, "all", "NAME"}, arguments


def assert_command_parses(arguments: list[str]) -> None:
    """Assert that a ``paceline`` command exists and accepts these options."""
    command: click.Command = paceline
    names: list[str] = []
    while isinstance(command, click.Group) and not arguments[0].startswith("-"):
        names.append(arguments.pop(0))
        subcommand = command.get_command(click.Context(command), names[-1])
        assert subcommand is not None, names
        command = subcommand
    if program := cli_reference.DELEGATED.get(" ".join(["paceline", *names])):
        if isinstance(program, click.Group):
            program = program.commands[arguments.pop(0)]
        program.make_context(program.name, arguments)
        return
    known = {option for parameter in command.params for option in (*parameter.opts, *parameter.secondary_opts)}
    own = takewhile(lambda argument: argument != "--", arguments)  # the rest are vLLM's
    given = {argument.partition("=")[0] for argument in own if argument.startswith("--")}
    assert given <= known, (names, given - known)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_relative_links_resolve(page: Path) -> None:
    for target in re.findall(r"\]\(([^)#\s]+)[^)]*\)", page.read_text()):
        if "://" not in target:
            assert (page.parent / target).exists(), target


def test_every_promise_names_its_code_tests_and_command() -> None:
    promises = list(rows((DOCS / "promises.md").read_text()))
    assert len(promises) > 15
    for promise, code, tests, demonstration in promises:
        for path in re.findall(r"`([^`]+)`", code + tests):
            assert (ROOT / path).exists(), f"{promise}: {path}"
        assert "`tests/" in tests
        assert "`" in demonstration


def benchmark_figures() -> list[tuple[str, str, Path]]:
    """Return every measure and figure of the benchmarks page, with the report for its row and processor."""
    results = []
    for section in (DOCS / "benchmarks.md").read_text().split("\n## "):
        columns = [name for label, name in PROCESSORS.items() if f" | {label} |" in section]
        for measure, _, *figures, report in (row for row in rows(section) if len(row) > 3):
            for figure, processor in zip(figures, columns[-len(figures) :], strict=True):
                results.append((measure, figure, ROOT / "bench" / "results" / f"{report.strip('`')}-{processor}.txt"))
    return results


def test_every_benchmark_figure_is_in_its_report_and_bold_if_it_missed() -> None:
    figures = benchmark_figures()
    assert len(figures) > 50
    for _, figure, report in figures:
        pattern = rf"(?<![\d.]){re.escape(figure.strip('*'))}(?![\d.]*\d)"
        lines = [line for line in report.read_text().splitlines() if re.search(pattern, line)]
        assert lines, (figure, report.name)
        assert any("MISSED" in line for line in lines) == figure.startswith("**"), (figure, report.name)


def test_the_readme_repeats_figures_of_the_benchmarks_page() -> None:
    known = benchmark_figures()
    tables = [
        block for block in README.read_text().partition("## Speed")[2].split("\n\n") if block.startswith("| measure |")
    ]
    assert tables
    for table in tables:
        columns = [name for label, name in PROCESSORS.items() if f" {label} (" in table]
        for label, *figures in rows(table):
            pattern = README_MEASURES.get(label.partition(":")[0], re.escape(label))
            for quoted, processor in zip(figures, columns, strict=True):
                sources = [
                    without_interval(figure)
                    for measure, figure, report in known
                    if re.fullmatch(pattern, measure) and report.stem.endswith(processor)
                ]
                assert sources, f"add the source of {label!r} to README_MEASURES"
                assert quoted == min(sources, key=lambda figure: float(figure.strip("*"))), label


def without_interval(figure: str) -> str:
    return re.sub(r" \[.*\]", "", figure)


def quality_rows(page_heading: str, report_heading: str) -> list[tuple[list[str], list[str]]]:
    """Pair the rows of a task score table with those of its report, which are in the same order."""
    paragraphs = (DOCS / "benchmarks.md").read_text().split("\n\n")
    (table,) = (block for block in paragraphs if re.match(rf"\| {page_heading}.* \| task score \|", block))
    report = (ROOT / "bench" / "results" / f"quality-{PROCESSORS['Zen 5']}.txt").read_text()
    lines = report.partition(f"\n{report_heading}  ")[2].splitlines()[1:]
    return [(row, re.split(r" {2,}", lines[index])) for index, row in enumerate(rows(table))]


def test_task_scores_match_their_report() -> None:
    for (setting, *figures), (variant, score, *_, speed) in quality_rows("setting", "variant"):
        assert variant in setting
        assert figures == [score, "1" if variant == "plain" else speed]


def test_routing_scores_match_their_report() -> None:
    for (policy, *figures), (_, num_to_small, *reported) in quality_rows("policy", "policy"):
        cost, score, *random_routing = map(without_interval, reported)
        assert policy.endswith(f": {cost}")
        assert (f"{num_to_small} prompts" if random_routing else "alone") in policy
        assert figures == [score, random_routing[0] if random_routing else ""]
