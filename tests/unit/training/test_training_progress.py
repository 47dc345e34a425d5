"""Progress output when standard error is not a terminal."""

import pytest
from paceline.training.progress import LOG_INTERVAL_S, CaptureProgress, ProgressBar, TrainingProgress
from paceline.training.trainer import TrainingReport

EVERY_TIME = -1.0


def test_lines_are_logged_periodically(capsys: pytest.CaptureFixture[str]) -> None:
    now = 0.0
    bar = ProgressBar(total=100, clock=lambda: now)
    for done in range(100):
        now = done * LOG_INTERVAL_S / 20
        bar.update(done, "beside the bar", lambda done=done: f"[{done}] of 100 :+1:")
    bar.stop()
    assert capsys.readouterr().err.splitlines() == [f"[{done}] of 100 :+1:" for done in (21, 42, 63, 84)]


def test_only_the_leader_logs(capsys: pytest.CaptureFixture[str]) -> None:
    report = TrainingReport(
        step=1, progress=0.5, remaining_s=60, loss=2.0, learning_rate=1e-3, num_tokens=10, accuracy=[0.5]
    )
    for quiet in (False, True):
        progress = TrainingProgress(quiet=quiet)
        progress.log("counting")
        progress.step(report)
        progress.stop()
    assert capsys.readouterr().err == "counting\n"


def test_lines_show_progress_and_remaining_time(capsys: pytest.CaptureFixture[str]) -> None:
    progress = TrainingProgress(log_interval_s=EVERY_TIME)
    report = TrainingReport(
        step=3, progress=0.25, remaining_s=90, loss=2.0, learning_rate=1e-3, num_tokens=10, accuracy=[0.5, 0.25]
    )
    progress.step(report)
    assert capsys.readouterr().err == " 25.0% step 3  loss 2.000  acceptance 0.50 0.25  0 tokens/s  00:01:30 left\n"
    with CaptureProgress("states", 4, completed=1, log_interval_s=EVERY_TIME) as capture_progress:
        capture_progress.advance(1, 5)
        capture_progress.advance(2, 7)
    lines = capsys.readouterr().err.splitlines()
    prefixes = [line.partition(" tokens")[0] for line in lines]
    assert prefixes == ["states: 2 of 4, 5", "states: 4 of 4, 12", "states: 4 of 4, 12"]
    assert lines[0].endswith("min left")
    assert not lines[-1].endswith("left")
