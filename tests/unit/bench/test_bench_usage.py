"""CPU usage read from /proc, and the step plans of a replay."""

import os
import threading
import time
from pathlib import Path

import pytest
from paceline.common.config.verifier import VerifierConfig

from bench.lib.replay import step_plans
from bench.lib.usage import CpuTime, Usage, usage

STATUS = "Name:\tx\nvoluntary_ctxt_switches:\t{}\nnonvoluntary_ctxt_switches:\t{}\n"


def write_thread(proc: Path, pid: int, tid: int, name: str, spent: CpuTime) -> None:
    """Write a thread's files into a fake /proc."""
    folder = proc / str(pid) / "task" / str(tid)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "comm").write_text(name + "\n")
    (folder / "schedstat").write_text(f"{int(spent.cpu_ms * 1e6)} {int(spent.waited_ms * 1e6)} 7\n")
    (folder / "status").write_text(STATUS.format(int(spent.voluntary), int(spent.involuntary)))


def test_usage_is_the_difference_of_two_readings_per_thread(tmp_path: Path) -> None:
    (tmp_path / "self").mkdir()
    write_thread(tmp_path, 4, 4, "python", CpuTime(10, 1, 5, 2))
    before = usage([4, 5], tmp_path)
    write_thread(tmp_path, 4, 4, "python", CpuTime(16, 1.5, 9, 4))
    write_thread(tmp_path, 5, 6, "engine", CpuTime(30, 0, 1, 1))  # a process that started in between
    spent = usage([4, 5], tmp_path) - before
    assert spent.threads == {4: ("python", CpuTime(6, 0.5, 4, 2)), 6: ("engine", CpuTime(30, 0, 1, 1))}
    assert spent.spent == CpuTime(36, 0.5, 5, 3)
    assert (spent + spent).spent == CpuTime(72, 1, 10, 6)
    assert spent.describe(2).startswith(" 18.00 ms of CPU (engine 15.00, python 3.00), 0.25 ms waiting")


def test_exited_processes_have_no_usage(tmp_path: Path) -> None:
    (tmp_path / "self").mkdir()
    assert usage([17], tmp_path) == Usage({})
    assert usage([17], tmp_path).spent == CpuTime()


def test_a_missing_proc_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError, match="expected Linux's"):
        usage([1], tmp_path / "nowhere")


def test_cpu_time_and_context_switches_of_this_process_are_counted() -> None:
    before = usage([os.getpid()])
    deadline = time.process_time() + 0.05
    while time.process_time() < deadline:
        pass
    waiter = threading.Event()
    for _ in range(10):
        waiter.wait(0.001)
    spent = (usage([os.getpid()]) - before).spent
    assert spent.cpu_ms >= 40
    assert spent.voluntary >= 10


@pytest.mark.parametrize("prompt_len", [1, 5, VerifierConfig().step_tokens, VerifierConfig().step_tokens + 1, 700])
def test_a_replay_prefills_in_chunks_and_then_decodes_one_token_per_step(prompt_len: int) -> None:
    prompt = tuple(range(prompt_len))
    output = (901, 902, 903)
    steps = [piece for step in step_plans("s", prompt, output) for piece in step.slices]
    assert [token for piece in steps for token in piece.tokens] == [*prompt, 901, 902]
    assert [piece.start for piece in steps[1:]] == [piece.end for piece in steps[:-1]]
    assert sum(piece.samples for piece in steps) == len(output)
    assert [len(piece.tokens) for piece in steps[-2:]] == [1, 1]
    assert max(len(piece.tokens) for piece in steps) <= VerifierConfig().step_tokens
