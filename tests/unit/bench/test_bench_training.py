"""The training benchmark's corrupt copy of a cache, and its evaluation split."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest
from paceline.datasets import TargetCache
from paceline.datasets.verify import verify
from paceline.training import setup
from paceline.types.errors import InvalidRequest

from bench.speculation.training.checks import Runs, check_improvement, split_cache
from bench.speculation.training.corruption import NUM_TRAINING_STEPS, corrupt_copy, count_readable
from tests.unit.training.training_kit import losses, recipe_for, run_context, write_cache


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))


def test_only_the_corrupt_sample_is_skipped(tmp_path: Path) -> None:
    cache = write_cache(tmp_path / "source")
    copy = corrupt_copy(cache, tmp_path / "cache0", seed=0)
    report = verify(TargetCache.open(copy.folder))
    assert [(error.sample_id, error.shard, error.part) for error in report.corrupt] == [
        (copy.sample_id, copy.shard, "target_hidden_states")
    ]
    assert count_readable(copy) == copy.num_samples - 1 == len(TargetCache.open(cache)) - 1
    assert verify(TargetCache.open(cache)).intact
    logged: list[str] = []
    context = dataclasses.replace(run_context(tmp_path), log=logged.append)
    trainer = setup.start_run(recipe_for(tmp_path, steps=NUM_TRAINING_STEPS), context)
    assert len(losses(trainer)) == NUM_TRAINING_STEPS
    [line] = [line for line in logged if line.startswith("skipped")]
    assert f"sample {copy.sample_id} in {copy.shard}: target_hidden_states" in line


def test_skipping_a_different_sample_is_an_error(tmp_path: Path) -> None:
    copy = corrupt_copy(write_cache(tmp_path / "source"), tmp_path / "copy", seed=0)
    with pytest.raises(RuntimeError, match=r"expected to skip sample \d+, skipped"):
        count_readable(dataclasses.replace(copy, sample_id=copy.sample_id + 1))


def test_the_evaluation_split_is_held_out_and_an_untrained_drafter_misses_the_bar(tmp_path: Path) -> None:
    training, evaluation = split_cache(write_cache(tmp_path / "source", samples=30), tmp_path)
    training_keys, evaluation_keys = (
        {sample.key for sample in TargetCache.open(folder).intact_samples(pytest.fail)}
        for folder in (training, evaluation)
    )
    assert evaluation_keys == set(range(0, 30, 3))
    assert training_keys == set(range(30)) - evaluation_keys

    runs = Runs(tmp_path, [training], [evaluation], recipe_for(tmp_path), threads=1)
    runs.initialise("untrained")
    untrained = runs.evaluate("untrained")
    assert len(untrained.rounds) == len(evaluation_keys) + 1  # the trainer holds out one training sample
    assert not check_improvement(untrained, untrained)
    with pytest.raises(InvalidRequest, match="held-out samples"):
        dataclasses.replace(runs, evaluation_caches=[]).evaluate("untrained")
