"""The loop that commits the results of an engine in another process, and sends it updates as soon as they arise."""

import asyncio
import time
from collections.abc import Callable
from contextlib import closing

from paceline.common.types.facts import StepRun
from paceline.common.types.messages import StepReport
from paceline.engine.round_engine import BatchResult, EngineFailed
from paceline.verifier.delegating.executor import DelegatingExecutor
from paceline.verifier.delegating.process.client import RemoteEngine, StepStream
from paceline.verifier.executor import Deliver
from paceline.verifier.verifier import StepOutput

NUM_CHECKS = 8  # per timeout; counting them keeps a pause of this process from looking like a silent engine


class ResultLoop:
    """``observe`` is called after every step. The engine has failed if it reports nothing for ``timeout_s``."""

    def __init__(
        self,
        executor: DelegatingExecutor,
        engine: RemoteEngine,
        *,
        deliver: Deliver,
        observe: Callable[[StepRun], None] | None,
        clock: Callable[[], float],
        timeout_s: float,
    ) -> None:
        self._executor = executor
        self._verifier = executor.verifier
        self._engine = engine
        self._deliver = deliver
        self._observe = observe
        self._clock = clock
        self._timeout_s = timeout_s
        self._has_changes = asyncio.Event()
        self._num_silent_checks = 0
        self._num_results = 0

    def progress(self) -> int:
        """Even an idle engine reports regularly. See ``Watchdog``."""
        return self._num_results

    def wake(self) -> None:
        self._has_changes.set()

    def close(self) -> None:
        pass

    async def run(self) -> None:
        """Run until cancelled. Raise EngineFailed if the engine's process ends or hangs."""
        with closing(await self._engine.connect()) as stream:
            tasks = [asyncio.create_task(job) for job in (self._send(stream), self._receive(stream), self._watch())]
            try:
                await asyncio.gather(*tasks)
            except EngineFailed as error:
                self._report(*self._verifier.fail(), type(error).__name__)
                raise
            finally:
                for task in tasks:
                    task.cancel()

    async def _send(self, stream: StepStream) -> None:
        while True:
            self._has_changes.clear()
            self._send_update(stream)
            if self._verifier.has_answerable_rounds:
                self._complete(stream, None)
                await asyncio.sleep(0)
            else:
                await self._has_changes.wait()

    async def _receive(self, stream: StepStream) -> None:
        while True:
            self._complete(stream, await stream.receive())
            self._num_silent_checks = 0
            self._num_results += 1
            if self._verifier.has_answerable_rounds:
                self.wake()
            await asyncio.sleep(0)  # a result that is already buffered would not yield

    async def _watch(self) -> None:
        while self._num_silent_checks <= NUM_CHECKS:
            await asyncio.sleep(self._timeout_s / NUM_CHECKS)
            self._num_silent_checks += 1
        raise EngineFailed(f"the engine has finished no step for {self._timeout_s:g} s")

    def _send_update(self, stream: StepStream) -> None:
        if (update := self._verifier.take_update(self._clock())) is not None:
            stream.send(update)

    def _complete(self, stream: StepStream, result: BatchResult | None) -> None:
        output, report = self._executor.complete(result, self._clock())
        self._send_update(stream)
        self._report(output, report)

    def _report(self, output: StepOutput, report: StepReport, error: str = "") -> None:
        if not output.num_rounds:
            return
        self._deliver(output.by_router, report)
        if self._observe is not None:
            end_ns = time.time_ns()
            start_ns = end_ns - 1000 * report.duration_us
            self._observe(output.as_run(report, self._verifier.info.model_id, start_ns, end_ns, error))
