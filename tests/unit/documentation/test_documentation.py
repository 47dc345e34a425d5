"""The documentation is accurate: referenced files exist, commands parse, and figures match the benchmark reports."""

import importlib
import re
import shlex
from itertools import takewhile
from pathlib import Path

import click
import pytest
from paceline.cli.main import paceline

from bench.catalogue import RUNS
from tests.unit.documentation.pages import PAGES, ROOT, blocks, rows
from tools.docs import cli_reference, config_reference, generated

DOCS = ROOT / "docs"
OTHER_PAGES = sorted({*ROOT.glob("*.md"), *ROOT.glob("deploy/**/README.md")} - set(PAGES))
MAKE_TARGETS = set(re.findall(r"^([a-z0-9-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))


def test_generated_pages_are_fresh(capsys: pytest.CaptureFixture[str]) -> None:
    assert generated.main(["--check"]) == 0, capsys.readouterr().out


def test_every_generated_part_is_kept_fresh() -> None:
    with_parts = {str(page.relative_to(ROOT)) for page in PAGES if "End of generated text" in page.read_text()}
    assert "README.md" in with_parts
    assert with_parts - generated.PAGES.keys() == set()


def test_a_stale_page_is_reported_and_rewritten(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    assert generated._is_stale(page, "new", write=False)
    assert generated._is_stale(page, "new", write=True)
    assert not generated._is_stale(page, "new", write=False)


@pytest.mark.parametrize(
    "setting",
    ["verifier.engine.dtype", "draft.continuation.ttl_s", "router.telemetry.level", "cache.redis_bytes"],
)
def test_a_setting_is_under_one_heading_that_names_its_section(setting: str) -> None:
    section, key = setting.split(".", 1)
    parts = config_reference.advanced().split("\n## ")
    headings = [part.partition("\n")[0] for part in parts if f"| `{key}` | " in part]
    assert sum(section in heading for heading in headings) == 1


def test_each_shared_option_has_one_meaning() -> None:
    _, shared = (DOCS / "cli.md").read_text().split("## Shared options")
    usages = [usage for usage, _ in rows(shared)]
    assert len(set(usages)) == len(usages)


def commands(page: Path) -> list[list[str]]:
    """Return a page's command lines, without comments and environment variables."""
    lines = "".join(blocks(page, "", "sh")).replace("\\\n", " ").splitlines()
    lines += re.findall(r"`((?:make|python -m bench) [^`]+)`", page.read_text())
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


def anchors(page: Path) -> set[str]:
    headings = re.findall(r"^#+ (.+)", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", [*PAGES, *OTHER_PAGES], ids=lambda page: page.name)
def test_relative_links_resolve(page: Path) -> None:
    for path, anchor in re.findall(r"\]\(([^)#\s]*)#?([^)]*)\)", page.read_text()):
        if "://" not in path:
            target = page.parent / path if path else page
            assert target.exists(), path
            assert not anchor or anchor in anchors(target), f"{path}#{anchor}"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_named_source_files_and_reports_exist(page: Path) -> None:
    for path in re.findall(r"`(\w+/[\w/]+\.(?:py|txt))`", page.read_text()):
        assert (ROOT / path).exists() or (ROOT / "services/paceline" / path).exists(), path


def test_every_guarantee_names_its_test() -> None:
    guarantees = list(rows((DOCS / "promises.md").read_text()))
    assert guarantees
    for guarantee, evidence in guarantees:
        assert "`tests/" in evidence, guarantee
        for path in re.findall(r"`([^`]+)`", evidence):
            assert (ROOT / path).exists() or (ROOT / "bench/results" / path).exists(), path


def test_the_figures_name_only_stored_reports() -> None:
    templates = "".join(path.read_text() for path in (ROOT / "tools/docs/figures").glob("*.md.jinja"))
    parentheses = re.findall(r"\((`\w+`(?:,\s+`\w+`)*)\)", templates)
    names = {name for group in parentheses for name in re.findall(r"\w+", group)}
    assert names
    assert names - {path.stem for path in (ROOT / "bench/results").iterdir()} == set()


def test_the_grpc_page_names_every_method_and_the_metadata_of_the_protocol() -> None:
    proto = (ROOT / "proto/paceline/v1/generation.proto").read_text()
    names = re.findall(r"rpc (\w+)", proto) + re.findall(r"`(paceline-[a-z-]+)", proto)
    assert [name for name in names if f"`{name}" not in (DOCS / "grpc.md").read_text()] == []


def test_every_stored_report_belongs_to_a_benchmark() -> None:
    assert [path.name for path in (ROOT / "bench/results").iterdir() if not path.name.startswith(tuple(RUNS))] == []
