"""``bench peers`` compares the best quantised weights with each other engine's fastest setting."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

import pytest
from paceline.runtime.compute import ComputeThread

from bench.lib.in_process import HuggingFace
from bench.lib.reference import Reference
from bench.serving.peers import PACELINE, RetrySlowBatches, check_over_llama_cpp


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


@pytest.mark.parametrize(("min_ratio", "met"), [(1.9, True), (2.1, False)])
def test_the_bar_compares_the_best_quantised_weights_with_the_faster_slot_count(
    min_ratio: float, met: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    def rates(paceline: float) -> dict[str, list[float]]:
        return {
            PACELINE: [paceline] * 5,
            "llama.cpp with 8 slots": [5.0] * 5,
            "llama.cpp with 16 slots": [4.0, 4, 4, 4, 90],
        }

    rates_by_weights = {"bfloat16": rates(50.0), "int8": rates(10.0), "int4": rates(9.0)}
    assert check_over_llama_cpp("16 sessions", rates_by_weights, min_ratio) is met
    output = capsys.readouterr().out
    assert "bfloat16 relative to llama.cpp with 8 slots: 10" in output
    assert "int8 relative to llama.cpp's Q4_1 at least" in output


async def test_a_slow_batch_is_retried_a_limited_number_of_times() -> None:
    rates = iter([80.0, 60.0, 3.0, 13.0, 75.0, 5.0, 9.0, 4.0, 2.0])

    async def run_batch(prompts: object) -> float:
        return next(rates)

    retrying = RetrySlowBatches(run_batch)
    assert [await retrying([]) for _ in range(4)] == [80, 60, 75, 9]
