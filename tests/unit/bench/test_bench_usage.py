"""What benches read of what processes cost, and the steps they repeat."""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path

import pytest
from paceline.config.verifier import VerifierConfig

from bench.lib.replay import plans
from bench.lib.usage import CpuTime, Usage, usage

STATUS = "Name:\tx\nvoluntary_ctxt_switches:\t{}\nnonvoluntary_ctxt_switches:\t{}\n"


def thread(proc: Path, pid: int, tid: int, name: str, spent: CpuTime) -> None:
    """What /proc holds of a thread."""
    folder = proc / str(pid) / "task" / str(tid)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "comm").write_text(name + "\n")
    (folder / "schedstat").write_text(f"{int(spent.cpu_ms * 1e6)} {int(spent.waited_ms * 1e6)} 7\n")
    (folder / "status").write_text(STATUS.format(int(spent.voluntary), int(spent.involuntary)))


def test_usage_is_the_difference_of_two_readings_thread_by_thread(tmp_path: Path) -> None:
    (tmp_path / "self").mkdir()
    thread(tmp_path, 4, 4, "python", CpuTime(10, 1, 5, 2))
    before = usage([4, 5], tmp_path)
    thread(tmp_path, 4, 4, "python", CpuTime(16, 1.5, 9, 4))
    thread(tmp_path, 5, 6, "engine", CpuTime(30, 0, 1, 1))  # of a process that was not there before
    spent = usage([4, 5], tmp_path) - before
    assert spent.threads == {4: ("python", CpuTime(6, 0.5, 4, 2)), 6: ("engine", CpuTime(30, 0, 1, 1))}
    assert spent.spent == CpuTime(36, 0.5, 5, 3)
    assert (spent + spent).spent == CpuTime(72, 1, 10, 6)
    assert spent.line(2).startswith(" 18.00 ms of CPU (engine 15.00, python 3.00), 0.25 ms waiting")


def test_processes_that_are_gone_have_cost_nothing(tmp_path: Path) -> None:
    (tmp_path / "self").mkdir()
    assert usage([17], tmp_path) == Usage({})
    assert usage([17], tmp_path).spent == CpuTime()


def test_a_machine_without_proc_says_so(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError, match="expected Linux's"):
        usage([1], tmp_path / "nowhere")


def test_this_process_is_seen_to_work_and_to_wait() -> None:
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
def test_the_steps_of_an_answer_are_its_prompts_then_one_a_token(prompt_len: int) -> None:
    prompt, answer = tuple(range(prompt_len)), (901, 902, 903)
    steps = [piece for step in plans("s", prompt, answer) for piece in step.slices]
    assert [token for piece in steps for token in piece.tokens] == [*prompt, 901, 902]
    assert [piece.start for piece in steps[1:]] == [piece.end for piece in steps[:-1]]
    assert sum(piece.samples for piece in steps) == len(answer)
    assert [len(piece.tokens) for piece in steps[-2:]] == [1, 1]
    assert max(len(piece.tokens) for piece in steps) <= VerifierConfig().step_tokens
