"""A kill or a full disk during a first start leaves nothing that harms the next."""

import resource
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.loader import cache_folder

from tests.models.engine_tiny import greedy_slice, plan, random_tokens
from tests.support.waiting import PATIENCE_S
from tests.unit.engine.test_weight_cache import save_model

KILLED_BUILD = """
import os, pathlib, signal, sys
from paceline.engine.loader import cache_folder

def build(staging):
    (staging / "half").write_text("a conversion")
    os.kill(os.getpid(), signal.SIGKILL)

cache_folder.ensure_built(pathlib.Path(sys.argv[1]), build, print)
"""


def test_the_remains_of_a_killed_conversion_are_removed(tmp_path):
    def build(staging):
        (staging / "out").mkdir()
        return staging / "out"

    for name in ("model", "model-2"):
        killed = subprocess.run([sys.executable, "-c", KILLED_BUILD, tmp_path / name], check=False, timeout=PATIENCE_S)
        assert killed.returncode == -signal.SIGKILL
    assert list(cache_folder.ensure_built(tmp_path / "model", build, pytest.fail).iterdir()) == []
    assert [path.parent.name.split(".")[1] for path in tmp_path.glob("*/half")] == ["model-2"]


@contextmanager
def writes_failing_after(num_bytes):
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (num_bytes, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


def test_a_model_is_served_although_the_disk_fills_up(tmp_path):
    def start(**options):
        lines = []
        engine = load_engine(EngineSpec(str(tmp_path), kv_tokens=128, **options), lines.append).engine
        assert engine.reserve("a", 20)
        logits = engine.forward(plan(greedy_slice("a", 0, random_tokens(1, 20)))).tolist()
        return logits, [line.partition(",")[0] for line in lines if "packed weights" in line]

    save_model("qwen3", tmp_path)
    expected, _ = start(weight_cache_bytes=0)
    with writes_failing_after(100):
        interrupted = start()
    assert interrupted == (expected, ["note: not caching the packed weights"])
    assert start() == (expected, [])
    assert start() == (expected, ["using cached packed weights"])
