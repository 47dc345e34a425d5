"""transformers is timed in its fastest setting."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

import pytest
from paceline.runtime.threads.compute import ComputeThread

from bench.lib.in_process import HuggingFace
from bench.lib.reference import Reference


class ScriptedReference:
    """Takes ``first_s`` for its first batch and ``later_s`` for every other."""

    def __init__(self, first_s: float, later_s: float) -> None:
        self._first_s = first_s
        self._later_s = later_s
        self.calls = 0

    def batch_seconds(self, prompts: Sequence[Sequence[int]], tokens: int) -> float:
        self.calls += 1
        return self._first_s if self.calls == 1 else self._later_s


@pytest.mark.parametrize(
    ("bfloat16", "float32", "chosen"),
    [((9.0, 1.0), (1.0, 2.0), "bfloat16"), ((1.0, 2.0), (9.0, 1.0), "float32")],
)
async def test_transformers_uses_its_faster_dtype_ignoring_warm_up(
    bfloat16: tuple[float, float], float32: tuple[float, float], chosen: str
) -> None:
    scripted: dict[str, Any] = {"bfloat16": ScriptedReference(*bfloat16), "float32": ScriptedReference(*float32)}
    thread = ComputeThread("test")
    transformers = HuggingFace(thread, cast("dict[str, Reference]", scripted))
    await transformers.choose([[1, 2]], 8)
    assert transformers.dtype == chosen
    assert await transformers.batched([[1, 2], [3]], 8) == pytest.approx(16.0)
    thread.close()
