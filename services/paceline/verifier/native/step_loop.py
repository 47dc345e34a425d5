"""The loop that runs a native verifier's steps in the engine's thread."""

import asyncio
import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from paceline.common.runtime.threads.compute import ComputeThread, with_time_limit
from paceline.common.types.facts import StepRun
from paceline.engine.round_engine import EngineFailed
from paceline.verifier.executor import STEP_TIMEOUT_S, Deliver
from paceline.verifier.native.executor import NativeExecutor
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.sessions import PREEMPT_IDLE_S
from paceline.verifier.verifier import StepOutput

log = logging.getLogger(__name__)

MAX_CONSECUTIVE_FAILURES = 3  # failed engine steps; errors of single sessions do not count
HANDOVER_S = 0.001


class _RunningStep:
    """A step in the engine's thread. When it ends, that thread starts its ``follow_up`` if there is one by then."""

    def __init__(
        self, plan: Any, work: Callable[[], Any], thread: ComputeThread, loop: asyncio.AbstractEventLoop
    ) -> None:
        self.plan = plan
        self.start_ns = time.time_ns()  # wall clock, for tracing
        self.follow_up: Callable[[Any], tuple[Any, Callable[[], Any]] | None] | None = None
        self.following: _RunningStep | None = None
        self._thread = thread
        self._loop = loop
        self._has_tried_follow_up = False
        self._not_begun = threading.Lock()
        self._not_begun.acquire()
        self.future = thread.submit(partial(self._run, work), loop)

    def hand_over(self) -> None:
        """Release the GIL until the step has begun. Otherwise host work would precede the step, not overlap it."""
        self._not_begun.acquire(timeout=HANDOVER_S)

    def start_follow_up(self, outcome: Any) -> None:
        follow_up = self.follow_up
        if follow_up is None or self._has_tried_follow_up:
            return
        self._has_tried_follow_up = True
        if (prepared := follow_up(outcome)) is not None:
            self.following = _RunningStep(*prepared, self._thread, self._loop)

    def _run(self, work: Callable[[], Any]) -> Any:
        self._not_begun.release()
        outcome = work()
        self.start_follow_up(outcome)
        return outcome


class StepLoop:
    """Plans, runs and completes steps. Rounds for the next step queue up while the engine's thread runs one.

    Args:
        thread: The engine's thread, which ``close`` closes.
        deliver: Sends a step's results, grouped by router id.
        observe: Called after every step.
        clock: Returns monotonic seconds.
    """

    def __init__(
        self,
        verifier: NativeVerifier,
        executor: NativeExecutor,
        thread: ComputeThread,
        *,
        deliver: Deliver,
        observe: Callable[[StepRun], None] | None,
        clock: Callable[[], float],
        step_timeout_s: float = STEP_TIMEOUT_S,
    ) -> None:
        self._verifier = verifier
        self._executor = executor
        self._thread = thread
        self._deliver = deliver
        self._observe = observe
        self._clock = clock
        self._step_timeout_s = step_timeout_s
        self._has_work = asyncio.Event()
        self._num_failures = 0
        self._running: _RunningStep | None = None

    def wake(self) -> None:
        self._plan_follow_up()
        self._has_work.set()

    def close(self) -> None:
        """Close the engine's thread without interrupting a running step."""
        self._executor.close()
        self._thread.close()

    async def run(self) -> None:
        """Run steps until cancelled. Raise EngineFailed if one times out or too many fail in a row.

        The next step is launched before the previous step's results are sent, so that the two overlap. Only a
        prefill-only step first waits briefly, for the decodes that are in flight or that those results trigger.
        """
        send_results: Callable[[], None] | None = None
        loop = asyncio.get_running_loop()
        while True:
            if self._running is None and (wait_s := self._verifier.decode_wait_s(self._clock())):
                if send_results is not None:
                    send_results()
                send_results = None
                await self._wait_for_decodes(wait_s)
            if self._running is None and (plan := self._executor.plan(self._clock())) is not None:
                self._running = _RunningStep(plan, self._executor.prepare(plan), self._thread, loop)
                self._running.hand_over()
            self._plan_follow_up()
            if send_results is not None:
                send_results()
            if self._running is not None:
                send_results = await self._finish(self._running)
            elif send_results is not None:
                send_results = None  # sending may have triggered new rounds, so plan again before sleeping
            else:
                self._has_work.clear()
                with suppress(TimeoutError):  # a waiting session may be admitted once an idle one can be preempted
                    async with asyncio.timeout(PREEMPT_IDLE_S if self._verifier.num_waiting_rounds else None):
                        await self._has_work.wait()

    async def _wait_for_decodes(self, timeout_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._verifier.decode_wait_s(self._clock()):
                    self._has_work.clear()
                    await self._has_work.wait()

    def _plan_follow_up(self) -> None:
        if self._running is not None:
            self._running.follow_up = self._executor.follow_up()

    async def _finish(self, step: _RunningStep) -> Callable[[], None]:
        """Wait for a step, commit it, and return a function that sends its results."""
        plan, started_s = step.plan, self._clock()
        try:
            outcome = await with_time_limit(step.future, self._step_timeout_s)
            step.start_follow_up(outcome)  # in case the step ended before its predecessor was committed
        except Exception as error:
            self._running = step.follow_up = None
            self._num_failures += 1
            # A stuck engine may still write to the freed KV pages, but no further step is planned after a timeout.
            output = self._verifier.fail(plan, self._clock())
            log.exception("step %d failed; its %d sessions must be reopened", plan.step_id, output.num_rounds)
            send_results = partial(self._report, step, output, self._clock() - started_s, type(error).__name__)
            if isinstance(error, TimeoutError | EngineFailed):
                send_results()
                raise EngineFailed(f"step {plan.step_id}: {error}") from error
            if self._num_failures >= MAX_CONSECUTIVE_FAILURES:
                send_results()
                raise EngineFailed(f"{self._num_failures} steps in a row failed, the last with {error!r}") from error
            return send_results
        self._num_failures = 0
        self._running = None
        if step.following is not None:
            step.following.hand_over()
        output, duration_s = self._executor.complete(plan, outcome, self._clock())
        self._running = step.following
        return partial(self._report, step, output, duration_s)

    def _report(self, step: _RunningStep, output: StepOutput, duration_s: float, error: str = "") -> None:
        if not output.num_rounds:  # the step only closed requests, or found no KV space
            return
        report = self._verifier.report(step.plan, duration_s)
        self._deliver(output.by_router, report)
        if self._observe is not None:
            self._observe(output.as_run(report, self._verifier.info.model_id, step.start_ns, time.time_ns(), error))
