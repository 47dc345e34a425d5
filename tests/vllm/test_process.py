"""The engine's own process: how it starts, and that neither it nor its ranks outlive their verifier."""

import json
import os
import signal
import subprocess
import sys
from contextlib import closing, contextmanager
from pathlib import Path

import psutil
import pytest
from paceline.common.runtime.programs.process import parse_ready
from paceline.common.types.errors import Unavailable
from paceline.verifier.assembly import load

from tests.support.waiting import PATIENCE_S, until_blocking
from tests.vllm.cpu_settings import CPU_ARGS
from tests.vllm.head_kit import save_eagle3
from tests.vllm.kit import save_tiny, verifier_config


@contextmanager
def running_verifier(folder, *args):
    """Yield a verifier's process, its engine's, and all of its descendants."""
    save_tiny(folder)
    settings = ["engine.name=vllm", f"engine.model={folder}", f"engine.vllm.args={json.dumps([*CPU_ARGS, *args])}"]
    command = [sys.executable, "-m", "paceline.verifier", "--set=port=0", *(f"--set={item}" for item in settings)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as verifier:
        try:
            assert any(map(parse_ready, verifier.stdout))
            (engine,) = psutil.Process(verifier.pid).children()
            yield verifier, engine, psutil.Process(verifier.pid).children(recursive=True)
        finally:
            verifier.kill()


def wait_until_gone(processes):
    def is_alive(process):
        try:
            return process.status() != psutil.STATUS_ZOMBIE
        except psutil.NoSuchProcess:
            return False

    until_blocking(lambda: not any(map(is_alive, processes)), "the engine and its ranks to end")


@pytest.mark.quick
def test_the_engine_leaves_a_stop_signal_to_its_verifier_which_never_loads_vllm(tmp_path):
    with running_verifier(tmp_path) as (verifier, engine, descendants):
        assert not any("/triton/" in mapped.path for mapped in psutil.Process(verifier.pid).memory_maps())
        engine.terminate()
        verifier.terminate()
        assert verifier.wait(PATIENCE_S) == 0
        wait_until_gone(descendants)


def test_a_killed_engine_ends_its_verifier_and_even_a_hanging_rank(tmp_path):
    with running_verifier(tmp_path, "--tensor-parallel-size=2") as (verifier, engine, descendants):
        next(process for process in descendants if "Worker" in process.name()).suspend()
        engine.kill()
        assert verifier.wait(PATIENCE_S) == 1
        wait_until_gone(descendants)


def test_a_killed_verifier_ends_its_engine_and_ranks(tmp_path):
    with running_verifier(tmp_path, "--tensor-parallel-size=2") as (verifier, _, descendants):
        os.kill(verifier.pid, signal.SIGKILL)
        wait_until_gone(descendants)


def rendezvous_folders(engine):
    return {path.parent for path in Path(engine.environ()["TMPDIR"]).glob("vllm_dist_*")}


def test_a_frozen_engine_and_its_files_end_with_a_killed_verifier(tmp_path):
    with running_verifier(tmp_path) as (verifier, engine, descendants):
        [folder] = rendezvous_folders(engine)
        engine.suspend()
        verifier.kill()
        wait_until_gone(descendants)
        until_blocking(lambda: not folder.exists(), "the engine's files to be removed")


def test_a_frozen_engine_ends_its_verifier_and_ranks(tmp_path):
    with running_verifier(tmp_path, "--tensor-parallel-size=2") as (verifier, engine, descendants):
        engine.suspend()
        assert verifier.wait(PATIENCE_S) == 1
        wait_until_gone(descendants)


def test_the_engines_refusal_becomes_the_verifiers_error(tmp_path):
    save_tiny(tmp_path)
    with pytest.raises(Unavailable, match="--enable-lora cannot be set here"):
        load(verifier_config(tmp_path, "--enable-lora"), print)


def test_an_optional_head_gives_way_to_the_context(tmp_path):
    """The KV cache is far smaller than the model's context, and the head's layer takes a quarter of it."""
    head = save_eagle3(tmp_path)
    page_bytes = 32 * 2 * 128 * 4
    memory = f"--kv-cache-memory-bytes={18 * page_bytes}"
    config = verifier_config(head.folder, *head.args, "--max-model-len=-1", "--block-size=32", memory)
    vllm = config.engine.vllm.model_copy(update={"head": "optional", "context_limit": 150})
    lines = []
    loaded = load(config.model_copy(update={"engine": config.engine.model_copy(update={"vllm": vllm})}), lines.append)
    with closing(loaded.engine) as engine:
        assert (engine.info.head, engine.info.context_length) == (None, 150)
    assert any("the head leaves room for only" in line and "without the head" in line for line in lines)
