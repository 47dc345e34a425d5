"""Data-parallel training on two processes matches single-process training."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from bench.lib.ports import free_port
from tests.support.waiting import PATIENCE_S
from tests.unit.training.training_kit import recipe_for, write_cache


def _run(arguments: list[str], home: Path, world_size: int) -> None:
    port = free_port()
    children = []
    for rank in range(world_size):
        environment = os.environ | {
            "RANK": str(rank),
            "WORLD_SIZE": str(world_size),
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(port),
            "PACELINE_HOME": str(home),
            "OMP_NUM_THREADS": "1",
        }
        command = [sys.executable, "-m", "paceline.training", *arguments]
        children.append(subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True))
    for child in children:
        _, stderr = child.communicate(timeout=PATIENCE_S)
        assert child.returncode == 0, stderr


def test_two_processes_match_the_losses_of_one(tmp_path: Path) -> None:
    recipe_for(tmp_path)
    cache = write_cache(tmp_path / "cache")
    options = ["--cache", str(cache), "--model", str(tmp_path / "target"), "--steps", "6", "--batch-size", "4"]
    options += ["--block-size", "3", "--draft-vocab", "24", "--mask-token-id", "63", "--anchors", "8"]
    logs = {}
    for world_size in (1, 2):
        out = tmp_path / f"run{world_size}"
        _run([*options, "--out", str(out)], tmp_path / "home", world_size)
        logs[world_size] = [json.loads(line) for line in (out / "log.jsonl").read_text().splitlines()]
    assert len(logs[1]) == len(logs[2]) == 6
    for single, distributed in zip(logs[1], logs[2], strict=True):
        assert single["rows"] == distributed["rows"]
        assert single["loss"] == pytest.approx(distributed["loss"], rel=2e-2)  # bfloat16 sums in a different order
