"""The step loop sends a step's results while the engine runs the next step."""

import asyncio
import contextlib
import threading
import time
from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import Any, cast

from paceline.common.runtime.threads.compute import ComputeThread
from paceline.common.types.messages import StepReport, VerifyResult
from paceline.common.types.params import SamplingParams
from paceline.engine.interface import Slice, StepPlan, StepResult
from paceline.verifier.native.step_loop import StepLoop
from paceline.verifier.verifier import StepOutput

from tests.support.waiting import PATIENCE_S, until


def plan(number: int) -> StepPlan:
    return StepPlan(number, (Slice(f"session {number}", 0, (1,), samples=1, sampling=SamplingParams(), prompt_len=1),))


class Script:
    """A scripted verifier and engine. The second step ends only after the first one's results are delivered."""

    def __init__(self, *plans: StepPlan) -> None:
        self.plans = list(plans)
        self.events: list[str] = []
        self.info = SimpleNamespace(model_id="m")
        self.num_waiting_rounds = 0
        self._delivered = threading.Event()

    def decode_wait_s(self, now: float) -> float:
        return 0.0

    def plan(self, now: float) -> StepPlan | None:
        return self.plans.pop(0) if self.plans else None

    def report(self, plan: StepPlan, duration_s: float) -> StepReport:
        return StepReport(plan.step_id)

    def complete(self, plan: StepPlan, result: StepResult, now: float) -> tuple[StepOutput, float]:
        self.events.append(f"complete {plan.step_id}")
        return StepOutput(1), 0.0

    def follow_up(self):
        return None

    def close(self):
        pass

    def prepare(self, plan):
        return lambda: self.step(plan)

    def step(self, plan: StepPlan) -> StepResult:
        if plan.step_id == 2:
            assert self._delivered.wait(PATIENCE_S)
        return StepResult(((1,),), 0.0)

    def deliver(self, results: Mapping[str, Sequence[VerifyResult]], report: StepReport) -> None:
        self.events.append(f"deliver {report.step_id}")
        self._delivered.set()


async def test_results_are_delivered_while_the_next_step_runs() -> None:
    script, thread = Script(plan(1), plan(2)), ComputeThread("test")
    loop = StepLoop(
        cast("Any", script), cast("Any", script), thread, deliver=script.deliver, observe=None, clock=time.monotonic
    )
    running = asyncio.create_task(loop.run())
    await until(lambda: "deliver 2" in script.events, "both steps' results", lambda: str(script.events))
    assert script.events == ["complete 1", "deliver 1", "complete 2", "deliver 2"]
    script.plans.append(plan(3))
    loop.wake()
    await until(lambda: "deliver 3" in script.events, "the last step's results, with nothing after it")
    running.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await running
    loop.close()


class LateScript(Script):
    """The follow-up of the first step is ready only after the engine's thread has finished that step."""

    def __init__(self, thread: ComputeThread) -> None:
        super().__init__(plan(1))
        self._thread = thread

    def follow_up(self):
        if self.events:
            return None
        ended = threading.Event()
        self._thread.start(ended.set)
        assert ended.wait(PATIENCE_S)
        return lambda outcome: (plan(2), self.prepare(plan(2)))


async def test_a_late_follow_up_still_spares_the_scheduler() -> None:
    thread = ComputeThread("test")
    script = LateScript(thread)
    loop = StepLoop(script, script, thread, deliver=script.deliver, observe=None, clock=time.monotonic)
    running = asyncio.create_task(loop.run())
    await until(lambda: "deliver 2" in script.events, "the follow-up's results")
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    loop.close()
