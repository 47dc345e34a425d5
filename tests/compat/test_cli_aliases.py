"""Commands and options of released versions still run, warn in one line, and stay out of the help."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from paceline.cli.main import paceline
from paceline.datasets import TargetCacheWriter, seal

from tests.unit.training.target_cache_kit import SPEC, sample
from tests.waiting import PATIENCE_S


def run(*args: object) -> Result:
    return CliRunner().invoke(paceline, list(map(str, args)))


def command_warning(name: str) -> str:
    return f"warning: command `paceline cache {name}` is deprecated; use `paceline dataset {name}`\n"


@pytest.mark.parametrize(
    ("command", "old", "new"),
    [
        ("up", "--targets", "--verifiers"),
        ("eval", "--together", "--concurrency"),
        ("cache warm", "--together", "--concurrency"),
        ("cache plan", "--prefill", "--prefill-tokens-per-s"),
    ],
)
def test_old_option_is_parsed_as_the_new_one(command: str, old: str, new: str) -> None:
    for args in ([old, "many"], [f"{old}=many"], [old, "1", old, "many"]):
        result = run(*command.split(), *args)
        assert result.stderr.startswith(f"warning: option {old} is deprecated; use {new}\nUsage: ")
        assert f"Invalid value for '{new}': 'many'" in result.stderr
    help_words = run(*command.split(), "--help").stdout.split()
    assert new in help_words
    assert old not in help_words


def test_old_option_gives_the_same_result() -> None:
    plan = ("cache", "plan", "--tokens", 1000, "--json")
    old, new = run(*plan, "--prefill", 5), run(*plan, "--prefill-tokens-per-s", 5)
    assert (old.exit_code, new.stderr) == (0, "")
    assert old.stdout == new.stdout != run(*plan).stdout


@pytest.mark.parametrize(
    "args",
    [
        "",
        "--model Qwen/Qwen3-4B --json",
        "--tokens 9 --layers=3",
        "--tokens 9 --hidden-size 64",
        "--tokens 9 --samples 2 --length 8",
        "--tokens 9 --shard-bytes 4096",
    ],
)
def test_cache_plan_runs_dataset_plan(args: str) -> None:
    old = run("cache", "plan", *args.split())
    assert (old.exit_code, old.stderr) == (0, command_warning("plan"))
    assert old.stdout == run("dataset", "plan", *args.split()).stdout


def test_cache_plan_with_an_output_folder(tmp_path: Path) -> None:
    result = run("cache", "plan", "--tokens", 9, "--out", tmp_path, "--json")
    assert result.stderr == command_warning("plan")
    assert json.loads(result.stdout)["free"] > 0


def test_ambiguous_cache_plan_keeps_the_current_meaning() -> None:
    result = run("cache", "plan", "--tokens", 9, "--json")
    assert not result.stderr
    assert "block_tokens" in json.loads(result.stdout)
    assert "--nodes" in run("cache", "plan", "--help").stdout


def test_cache_verify_runs_dataset_verify_on_a_target_cache(tmp_path: Path) -> None:
    folder = tmp_path / "cache"
    with TargetCacheWriter(folder, SPEC) as writer:
        writer.write(sample(0, 5))
    seal(folder)
    for args in ([folder], [folder, "--root", tmp_path]):
        old = run("cache", "verify", *args)
        assert (old.exit_code, old.stderr) == (0, command_warning("verify"))
        assert old.stdout == run("dataset", "verify", *args).stdout
    assert "deprecated" not in run("cache", "verify", tmp_path).stderr


def test_cache_capture_runs_dataset_capture() -> None:
    """Uses a subprocess, because the command replaces its process."""
    command = [sys.executable, "-m", "paceline.cli.main", "cache", "capture", "--help"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert (done.returncode, done.stderr) == (0, command_warning("capture"))
    assert "--prompts" in done.stdout
    assert "capture" not in run("cache", "--help").stdout
