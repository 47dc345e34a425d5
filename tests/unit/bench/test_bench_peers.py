"""Whom a bench compares us with: the better of each rival's ways, and the best of our quantised weights."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

import pytest
from paceline.runtime.compute import ComputeThread

from bench.lib.in_process import HuggingFace
from bench.lib.reference import Reference
from bench.serving.peers import OURS, Undisturbed, over_llama


class Scripted:
    """A reference that takes so many seconds, less at the first call than ever after."""

    def __init__(self, first: float, later: float) -> None:
        self._first, self._later = first, later
        self.calls = 0

    def batch_seconds(self, prompts: Sequence[Sequence[int]], tokens: int) -> float:
        self.calls += 1
        return self._first if self.calls == 1 else self._later


@pytest.mark.parametrize(
    ("bfloat16", "float32", "chosen"),
    [((9.0, 1.0), (1.0, 2.0), "bfloat16"), ((1.0, 2.0), (9.0, 1.0), "float32")],
)
async def test_transformers_goes_on_in_its_faster_dtype_warm_ups_not_counted(
    bfloat16: tuple[float, float], float32: tuple[float, float], chosen: str
) -> None:
    scripted: dict[str, Any] = {"bfloat16": Scripted(*bfloat16), "float32": Scripted(*float32)}
    thread = ComputeThread("test")
    rivals = HuggingFace(thread, cast("dict[str, Reference]", scripted))
    await rivals.choose([[1, 2]], tokens=8)
    assert rivals.dtype == chosen
    assert await rivals.batched([[1, 2], [3]], tokens=8) == pytest.approx(16.0)
    thread.close()


@pytest.mark.parametrize(("least", "met"), [(1.9, True), (2.1, False)])
def test_llama_cpp_has_its_better_slots_and_we_our_best_quantised_weights(
    least: float, met: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    def speeds(ours: float) -> dict[str, list[float]]:
        return {OURS: [ours] * 5, "llama.cpp with 8 slots": [5.0] * 5, "llama.cpp with 16 slots": [4.0, 4, 4, 4, 90]}

    found = {"bfloat16": speeds(50.0), "int8": speeds(10.0), "int4": speeds(9.0)}
    assert over_llama("16 sessions", found, least) is met
    told = capsys.readouterr().out
    assert "bfloat16 over llama.cpp with 8 slots: 10" in told
    assert "int8 over llama.cpp's Q4_1 at least" in told


async def test_a_rival_that_was_held_up_has_another_turn_but_not_for_ever() -> None:
    speeds = iter([80.0, 60.0, 3.0, 13.0, 75.0, 5.0, 9.0, 4.0, 2.0])

    async def work(prompts: object) -> float:
        return next(speeds)

    rival = Undisturbed(work)
    assert [await rival([]) for _ in range(4)] == [80, 60, 75, 9]
