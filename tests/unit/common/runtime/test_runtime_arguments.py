"""The click commands of the ``python -m`` programs."""

from pathlib import Path

import pytest
from paceline.common.config.verifier import VerifierConfig
from paceline.common.runtime.programs.command import service_command
from paceline.training.__main__ import command as train

SERVICE = service_command("verifier", "Run a verifier.", VerifierConfig)


def parse(command, line):
    return command.make_context(command.name, line.split()).params


def test_insecure_comes_before_the_overrides():
    options = SERVICE.run(["--set", "a=1", "--insecure", "--set=insecure=false", "--parent-pid", "7"])
    assert list(options.overrides) == ["insecure=true", "a=1", "insecure=false"]
    assert (options.config, options.parent_pid, options.ports_held) == (None, 7, False)


@pytest.mark.parametrize(
    ("line", "layers"),
    [
        ("--init-layers 3 -1 5 --out o", (3, -1, 5)),
        ("--out o --init-layers=4", (4,)),
        ("--init-layers 1 2 --out o --init-layers 3 4", (1, 2, 3, 4)),
        ("--out o", ()),
    ],
)
def test_list_option_takes_several_values(line, layers):
    assert parse(train, line)["init_layers"] == layers


def test_repeated_options_accumulate_or_override():
    params = parse(train, "--cache a --out x --cache b --out y")
    assert (params["caches"], params["out"]) == ((Path("a"), Path("b")), Path("y"))


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--config", "requires an argument"),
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
