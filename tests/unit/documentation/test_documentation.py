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
