"""``python -m paceline.training``: argument errors, a short run, and the capture of a quick run."""

import json
from collections.abc import Sequence
from pathlib import Path

import pytest
from paceline.common.types.errors import Unavailable
from paceline.training.__main__ import main
from paceline.training.capture.options import command as capture_command
from paceline.training.prompts import DOMAINS
from paceline.training.quick import Interrupted, QuickSettings, prepare_cache

from tests.unit.training.training_kit import recipe_for, write_cache


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        ([], "cache"),
        (["--quick", "--cache", "x"], "quick"),
        (["--cache", "nowhere", "--steps", "1", "--minutes", "1"], "steps"),
        (["--cache", "nowhere"], "nowhere"),
        (["--resume", "--cache", "nowhere"], "resume"),
    ],
)
def test_errors_name_the_option(
    tmp_path: Path, arguments: Sequence[str], field: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([*arguments, "--out", str(tmp_path / "run"), "--model", str(tmp_path)]) == 2
    assert field in capsys.readouterr().err


def test_train_and_resume_from_the_command_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    recipe_for(tmp_path)
    cache, out = write_cache(tmp_path / "cache"), tmp_path / "run"
    options = ["--cache", str(cache), "--out", str(out)]
    shape = ["--block-size", "3", "--draft-vocab", "24", "--mask-token-id", "63", "--markov-rank", "4"]
    assert main([*options, "--model", str(tmp_path / "target"), "--steps", "3", *shape]) == 0
    assert "held out: τ" in capsys.readouterr().err
    config = json.loads((out / "drafter" / "config.json").read_text())
    assert (config["block_size"], config["draft_vocab_size"], config["markov_rank"]) == (3, 24, 4)
    assert main([*options, "--resume"]) == 0  # already complete
    assert "resuming after step 3" in capsys.readouterr().err


def test_quick_run_captures_greedy_completions_for_every_domain(tmp_path: Path) -> None:
    commands: list[Sequence[str]] = []

    def run(command: Sequence[str]) -> int:
        commands.append(command)
        return 0

    cache = prepare_cache(tmp_path, "demo", 2, print, settings=QuickSettings(prompts=3, max_tokens=50), run=run)
    options = capture_command.run(commands[0][4:])
    assert options.cache == cache
    assert [path.stem for path in options.prompts] == list(DOMAINS)
    assert all(len(path.read_text().splitlines()) == 3 for path in options.prompts)
    assert (options.recipe.temperature, options.recipe.max_tokens, options.threads) == (0.0, 50, 2)


@pytest.mark.parametrize(("code", "error"), [(1, Unavailable), (130, Interrupted)])
def test_failed_capture_ends_a_quick_run(tmp_path: Path, code: int, error: type[Exception]) -> None:
    with pytest.raises(error):
        prepare_cache(tmp_path, "demo", None, print, settings=QuickSettings(prompts=1), run=lambda command: code)
