"""A simulated GPU: a queue of timed steps, and a model whose next token is a hash of its text."""

import os
from collections.abc import Iterable, Sequence
from enum import IntEnum
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

import numpy as np
from paceline.local.gpu.cards import CARDS
from paceline.local.gpu.step_time import GpuModel

from bench.vllm_engine.steps.models import QWEN3_8B

STEP_S = 0.008
SLOWDOWN = 50
TOKENS = range(1000, 40000)  # ordinary tokens of the demo model's tokenizer
HEAD_ACCEPTANCE = 0.8  # of each of a head's drafts
PANEL_KEY = "timed_device_panel"  # in vLLM's additional_config
H100 = GpuModel(QWEN3_8B, CARDS["h100-sxm"])


class StepTimes(IntEnum):
    FIXED = 0  # STEP_S
    H100 = 1  # our estimate for Qwen3-8B, by the step's rows and contexts
    SLOW = 2  # a prefill at this speed makes Paceline prefer any load

    def step_s(self, num_rows: int, context_tokens: int) -> float:
        if self is StepTimes.SLOW:
            return SLOWDOWN * H100.step_s(num_rows, context_tokens)
        return STEP_S if self is StepTimes.FIXED else H100.step_s(num_rows, context_tokens)


class Usage(NamedTuple):
    """Totals of the process that drives the device."""

    num_steps: float
    device_s: float
    cpu_s: float
    runner_s: float  # the part of that CPU time which stands in for vLLM's own model runner

    def since(self, earlier: Usage) -> Usage:
        return Usage(*(now - then for now, then in zip(self, earlier, strict=True)))


class Panel:
    """A file that both processes map. The benchmark sets the step times, and the device shows its usage."""

    def __init__(self, path: Path) -> None:
        self.path = path
        size = 1 + len(Usage._fields)
        self._values = np.asarray(np.memmap(path, np.float64, "r+" if path.exists() else "w+", shape=(size,)))

    @classmethod
    def create(cls, path: Path, step_times: StepTimes) -> Panel:
        """Call this before the server starts: Paceline times steps at start-up, and prices a prefill by them."""
        panel = cls(path)
        panel.step_times = step_times
        return panel

    @property
    def step_times(self) -> StepTimes:
        return StepTimes(int(self._values[0]))

    @step_times.setter
    def step_times(self, value: StepTimes) -> None:
        self._values[0] = value

    @property
    def usage(self) -> Usage:
        return Usage(*self._values[1:].tolist())

    @property
    def prefills(self) -> list[int]:
        """The tokens of each prefill, on all devices that share this panel."""
        with self.path.with_suffix(".prefills").open("a+") as file:
            file.seek(0)
            return list(map(int, file))

    def record_prefill(self, num_tokens: int) -> None:
        os.write(self._prefills, b"%d\n" % num_tokens)

    @cached_property
    def _prefills(self) -> int:
        return os.open(self.path.with_suffix(".prefills"), os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def record_step(self, device_s: float, runner_s: float, process_cpu_s: float) -> None:
        usage = self.usage
        self._values[1:] = usage.num_steps + 1, usage.device_s + device_s, process_cpu_s, usage.runner_s + runner_s


class StepQueue:
    def __init__(self) -> None:
        self._free_at_s = 0.0

    def submit(self, now_s: float, step_s: float = STEP_S) -> float:
        """Return when the step ends. It starts as soon as the previous one has ended, without the host's help."""
        self._free_at_s = max(self._free_at_s, now_s) + step_s
        return self._free_at_s


class HashedText:
    """A request's text as the device knows it, which includes the tokens of steps in flight."""

    def __init__(self, tokens: Iterable[int]) -> None:
        self.tokens: list[int] = []
        self._hash = 0
        for token in tokens:
            self._append(token)

    def verify(self, drafts: Sequence[int] = ()) -> list[int]:
        """Append and return the correct drafts and one more token."""
        tokens = []
        for draft in (*drafts, None):
            self._append(TOKENS[self._hash % len(TOKENS)])
            tokens.append(self.tokens[-1])
            if draft != self.tokens[-1]:
                break
        return tokens

    def verify_head(self, num_drafts: int, num_lookups: int = 0) -> list[int]:
        """Like ``verify``, for drafts of which each is right with a probability of HEAD_ACCEPTANCE. No lookup is."""
        tokens = self.verify()
        while len(tokens) <= num_drafts and self._hash % 101 < 101 * HEAD_ACCEPTANCE:
            tokens += self.verify()
        return tokens

    def _append(self, token: int) -> None:
        self._hash = hash((self._hash, token))  # of integers, so the same in every process
        self.tokens.append(token)
