"""A problem with the machine, a file or an address is reported in one line that names the fix."""

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from paceline.cli.main import paceline
from paceline.common.terminal.errors import Failure, handle_cli_errors, require
from paceline.common.types.errors import Unavailable
from paceline.engine.loader.cache_folder import ensure_built

from tests.support.waiting import PATIENCE_S
from tests.unit.cli.cli_scripted import Scripted

WITHOUT = """
import sys
for name in sys.argv.pop(1).split(","):
    sys.modules[name] = None  # as if it weren't installed
from paceline.cli import main
main.main()
"""


@pytest.mark.parametrize(
    ("missing", "command", "words"),
    [
        ("torch,ray", "up", "Error: missing torch, ray; in the Paceline checkout, run pip install '.[all]'"),
        ("torch", "train --out x", "Error: missing torch; in the Paceline checkout, run pip install '.[train]'"),
        ("httpx", "status", "Error: status requires httpx; in the Paceline checkout, run pip install '.[all]'"),
        ("click", "up", "Error: the CLI is not installed; in the Paceline checkout, run pip install '.[cli]'"),
    ],
)
def test_a_missing_extra_is_reported(missing: str, command: str, words: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", WITHOUT, missing, *command.split()],
        capture_output=True, text=True, timeout=PATIENCE_S, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stderr) == (1, f"{words}\n")


def test_installed_extras_are_not_reported() -> None:
    require("click", "httpx", extra="cli")


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EACCES, errno.EROFS])
def test_an_unwritable_folder_is_reported(number: int) -> None:
    def fails() -> None:
        raise OSError(number, os.strerror(number), "/somewhere")

    with pytest.raises(Failure, match=f"^/somewhere: {os.strerror(number)}; .*PACELINE_HOME for models, TMPDIR for"):
        handle_cli_errors(fails)()


def test_an_unwritable_home_is_reported(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.touch()
    result = CliRunner(env={"PACELINE_HOME": str(file)}).invoke(paceline, ["models", "fetch", "demo"])
    assert result.exit_code == 1
    assert "set PACELINE_HOME to a writable folder" in result.stderr


def test_a_full_disk_is_reported_as_the_cause(tmp_path: Path) -> None:
    def build(staging: Path) -> Path:
        raise Unavailable(f"a tool in {staging} ended with code 1")

    with pytest.raises(
        Unavailable, match="the disk is full; free some space, or set PACELINE_HOME to a folder on another disk"
    ):
        ensure_built(tmp_path / "model", build, print, free_bytes=lambda folder: 0)
    with pytest.raises(Unavailable, match="a tool in"):
        ensure_built(tmp_path / "model", build, print, free_bytes=lambda folder: 1 << 40)


@pytest.mark.parametrize("host", ["http_host", "grpc_host"])
def test_insecure_settings_are_rejected_before_a_model_is_fetched(tmp_path: Path, host: str) -> None:
    command = ["up", "--set", f"router.{host}=0.0.0.0", "--model", "demo"]
    result = CliRunner(env={"PACELINE_HOME": str(tmp_path)}).invoke(paceline, command)
    assert result.exit_code == 2
    assert f"api_keys_file: API keys are required, because {host} is not on loopback" in result.stderr
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("setting", "words"),
    [
        ("router.http_port=-1", "router.http_port: expected 0 or more, got -1"),
        ("router.http_port=many", "router.http_port: expected a whole number, got 'many'"),
        ("router.drain_timeout_s=soon", "router.drain_timeout_s: expected a number, got 'soon'"),
        ("router.cohorts=3", "router.cohorts: expected 2 at most, got 3"),
        ("verifier.share_prefixes=[]", "verifier.share_prefixes: expected true or false, got []"),
        ("verifier.engine.dtype=int8", "verifier.engine.dtype: expected float32 or bfloat16 or float16, got 'int8'"),
        (
            "verifier.engine.numerics=no",
            "verifier.engine.numerics: expected 'auto', 'amx', 'native' or 'portable', got ",
        ),
        ("verifier.cache=7", "verifier.cache: expected a group of fields, got 7"),
        ("draft.drafters=ngram", "draft.drafters: expected a list, got 'ngram'"),
    ],
)
def test_an_invalid_setting_gets_a_paceline_message(setting: str, words: str) -> None:
    result = CliRunner().invoke(paceline, ["up", "--model", "fake", "--set", setting])
    assert result.exit_code == 2
    assert result.stderr.startswith(f"Error: {words}"), result.stderr


def test_non_utf8_files_and_input_are_reported(tmp_path: Path) -> None:
    latin = "naïve".encode("latin-1")
    schema, prompts = tmp_path / "schema.json", tmp_path / "prompts"
    schema.write_bytes(latin)
    enumeration = tmp_path / "enum.json"
    enumeration.write_bytes(b'{"enum": ["' + latin + b'"]}')
    prompts.mkdir()
    (prompts / "some.jsonl").write_bytes(latin)
    with Scripted() as server:
        at = ["--address", server.address]
        for command, given, what in (
            (["generate", *at, "-"], latin, "PROMPT"),
            (["chat", *at], latin, "standard input"),
        ):
            result = CliRunner().invoke(paceline, command, input=given)
            assert result.exit_code == 2, result.stderr
            assert f"{what}: expected text in UTF-8, got byte 0xef at position 2" in result.stderr
        for command, place in (
            (["eval", *at, str(prompts)], "some.jsonl, line 1: "),
            (["generate", *at, "--json-schema", str(schema), "x"], "schema.json: expected text in UTF-8"),
            (["generate", *at, "--json-schema", str(enumeration), "x"], "enum.json"),
        ):
            result = CliRunner().invoke(paceline, command)
            assert result.exit_code == 2, result.stderr
            assert place in result.stderr
            assert "the byte 0xef, which is not UTF-8" in result.stderr
        result = CliRunner().invoke(paceline, ["generate", *at, "na\udcefve"])  # as Python reads such an argument
    assert result.exit_code == 2
    assert "prompt: expected valid UTF-8 text, got '\\udcef'" in result.stderr or "content" in result.stderr
