"""A simulated H100 whose Qwen3-8B writes recorded answers, and whose EAGLE-3 head is right at an imposed rate."""

from array import array
from collections.abc import Sequence
from enum import IntEnum
from itertools import cycle, islice
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from paceline.local.gpu.speedup import head_drafting
from paceline.local.gpu.step_time import matmul_seconds
from paceline.vllm_adapter.lookups import MAX_MATCH_TOKENS

from bench.vllm_engine.timed_device import H100

KV_TOKENS = 400_000  # that fit beside the model
FIRST_ANSWER = 4096  # a request names its answer by its max_tokens, which is this plus the answer's index
HEAD = head_drafting(H100, "eagle3").drafter
# Attention multiplies each query with each key and value, in 32 heads of 128 numbers, at half of the peak rate.
_ATTENTION_S = H100.size.layers * 4 * 32 * 128 / (H100.card.flops / 2)
# Outside a full CUDA graph, the host launches each layer's attention by itself. Both costs are assumed.
PIECEWISE_HOST_S = H100.size.layers * 100e-6
PIECEWISE_DEVICE_S = H100.size.layers * 20e-6


class Drafts(IntEnum):
    """Where a server's own drafts come from."""

    UNIFORM_HEAD = 0
    COPYING_HEAD = 1  # better on text that a lookup would get right
    SUFFIX = 2


class Controls:
    """A file that the benchmark and a server's engine both map."""

    def __init__(self, panel: Path) -> None:
        path = panel.with_suffix(".controls")
        self._values = np.asarray(np.memmap(path, np.int64, "r+" if path.exists() else "w+", shape=(3,)))

    def set(self, drafts: Drafts, num_drafts: int = 0, *, is_instant: bool = False) -> None:
        self._values[:] = drafts, num_drafts, is_instant

    @property
    def drafts(self) -> Drafts:
        return Drafts(int(self._values[0]))

    @property
    def num_drafts(self) -> int:
        """For `vllm serve`, which would otherwise need a restart for each length."""
        return int(self._values[1])

    @property
    def is_instant(self) -> bool:
        """Whether steps take no time, while untimed requests fill the prefix cache."""
        return bool(self._values[2])


class Answer(NamedTuple):
    tokens: NDArray[np.int32]
    runs: NDArray[np.int32]  # [Drafts, position]: how many drafts from that position on would be right


def save_answers(panel: Path, answers: Sequence[Answer]) -> None:
    table = np.concatenate([np.vstack((answer.tokens, answer.runs)) for answer in answers], axis=1)
    np.savez(panel.with_suffix(".npz"), table=table, ends=np.cumsum([len(answer.tokens) for answer in answers]))


def load_answers(panel: Path) -> list[Answer]:
    with np.load(panel.with_suffix(".npz")) as stored:
        return [Answer(part[0], part[1:]) for part in np.split(stored["table"], stored["ends"][:-1], axis=1)]


def as_characters(tokens: Sequence[int]) -> str:
    return array("I", tokens).tobytes().decode("utf-32-le", "surrogatepass")


def look_up(text: str, drafts: Sequence[int], count: int) -> list[int]:
    """Return the tokens that ``vllm_adapter.lookups`` finds, without taking the host's time for a GPU's work."""
    continued, start = text + as_characters(drafts), len(text) - 1
    for length in range(1, min(MAX_MATCH_TOKENS, len(text)) + 1):
        if (found := text.rfind(continued[-length:], 0, start)) < 0:
            break
        start = found + length
    return list(map(ord, islice(cycle(continued[start : start + count]), count)))


def forward_s(rows: Sequence[int], contexts: Sequence[int], padded_rows: int) -> float:
    """Return the target's time for requests with these rows, after these tokens."""
    attention_s = sum(
        matmul_seconds(H100.kv_read_s(context + count), _ATTENTION_S * count * (context + count / 2))
        for count, context in zip(rows, contexts, strict=True)
    )
    return H100.step_s(padded_rows) + attention_s


def head_s(depth: int, num_requests: int, num_rows: int, context_tokens: int) -> float:
    """Its first pass takes in all rows of the step, even if it then drafts nothing."""
    return HEAD.step_s(num_rows, context_tokens) + max(0, depth - 1) * HEAD.step_s(num_requests, context_tokens)
