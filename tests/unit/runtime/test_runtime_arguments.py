"""The click commands of the ``python -m`` programs accept the command lines that argparse accepted."""

import subprocess
import sys
from pathlib import Path

import pytest
from paceline.config.verifier import VerifierConfig
from paceline.runtime.programs.command import service_command
from paceline.training.__main__ import command as train
from paceline.training.capture.options import command as capture

from tests.waiting import PATIENCE_S

SERVICE = service_command("verifier", "Run a verifier.", VerifierConfig)


def parse(command, line):
    return command.make_context(command.name, line.split()).params


def test_insecure_keeps_its_order_among_the_overrides():
    options = SERVICE.run(["--set", "a=1", "--insecure", "--set=insecure=false", "--parent-pid", "7"])
    assert list(options.overrides) == ["a=1", "insecure=true", "insecure=false"]
    assert (options.config, options.parent_pid, options.ports_held) == (None, 7, False)


@pytest.mark.parametrize(
    ("line", "layers"),
    [
        ("--init-layers 3 -1 5 --out o", (3, -1, 5)),
        ("--out o --init-layers=4", (4,)),
        ("--init-layers 1 2 --out o --init-l 3 4", (3, 4)),
        ("--out o", ()),
    ],
)
def test_list_option_takes_several_values_and_the_last_list_wins(line, layers):
    assert parse(train, line)["init_layers"] == layers


def test_repeated_options_accumulate_or_override():
    params = parse(train, "--cache a --out x --cache b --out y")
    assert (params["caches"], params["out"]) == ((Path("a"), Path("b")), Path("y"))


def test_exact_name_wins_over_longer_names():
    assert parse(train, "--out o --init random")["init"] == "random"


@pytest.mark.parametrize(
    ("command", "old", "new", "value"),
    [
        (train, "--samples", "--batch-size", "9"),
        (train, "--warm-up", "--warmup-steps", "9"),
        (capture, "--answers", "--completions", "file"),
        (capture, "--answers-only", "--completions-only", ""),
        (capture, "--from-answers", "--from-completions", ""),
        (capture, "--sessions", "--concurrency", "9"),
    ],
)
def test_old_option_warns_once_and_means_the_new_one(command, old, new, value, capsys):
    params = parse(command, f"--out o {old} {value} {old} {value}")
    assert params == parse(command, f"--out o {new} {value}") != parse(command, "--out o")
    assert capsys.readouterr().err == f"warning: option {old} is deprecated; use {new}\n"


def test_renamed_options_do_not_make_released_abbreviations_ambiguous():
    params = parse(train, "--out o --b 7 --warm 3")
    assert (params["block_size"], params["warmup_steps"]) == (7, 3)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--p 1", "is ambiguous"),
        ("--config --insecure", "requires an argument"),
        ("--insecure=1", "does not take a value"),
        ("--parent-pid x", "not a valid integer"),
        ("--unknown", "No such option"),
        ("extra", "unexpected extra argument"),
    ],
)
def test_usage_errors_exit_with_2(line, message, capsys):
    with pytest.raises(SystemExit) as stopped:
        SERVICE.run(line.split())
    assert stopped.value.code == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(("flag", "output"), [("-h", "\n  engine.kv_tokens  "), ("--version", "paceline, version ")])
def test_help_and_version_exit_with_0(flag, output, capsys):
    with pytest.raises(SystemExit) as stopped:
        SERVICE.run([flag])
    assert stopped.value.code == 0
    assert output in capsys.readouterr().out


def test_services_log_a_deprecation_as_one_line():
    script = (
        "from paceline.config.router import RouterConfig; from paceline.config.loading import load;"
        "from paceline.runtime.programs.command import init_service;"
        "options = init_service('router', '', RouterConfig, ['--set', 'targets=[a:1]']);"
        "load(RouterConfig, options.config, options.overrides)"
    )
    result = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=PATIENCE_S, check=True
    )
    [line] = result.stderr.splitlines()
    assert line.endswith("WARNING paceline: configuration key targets is deprecated; use verifiers")
