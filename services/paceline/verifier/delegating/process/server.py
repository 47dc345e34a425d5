"""The engine's loop: apply the updates that have arrived, run a step and report it, without awaiting a commit."""

import select
import socket
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial

from paceline.engine.kv_cache.block_cache import BlockCache
from paceline.engine.round_engine import BatchResult, BatchUpdate, RoundEngine
from paceline.verifier.delegating.process.block_server import BlockCacheServer
from paceline.verifier.delegating.process.channel import (
    Channel,
    EngineDescription,
    Loading,
    SentResult,
    Sockets,
)

IDLE_REPORT_S = 0.5  # an idle engine reports this often, which shows that it is alive
RETRY_S = 0.005  # while requests wait for KV space or for their grammars
MAX_UPDATES = 256  # before one step


class EngineServer:
    """Also implements ``EngineJobs``."""

    def __init__(self, engine: RoundEngine, block_cache: BlockCache | None, sockets: Sockets) -> None:
        self._engine = engine
        self._block_cache = block_cache
        self._sockets = sockets
        self._steps = Channel(sockets.steps)
        self._jobs: deque[Callable[[], None]] = deque()
        self._releases: deque[Callable[[], object]] = deque()
        self._job_bell, self._job_signal = socket.socketpair()  # a byte for each of those

    def between_steps[T](self, work: Callable[[], T]) -> Future[T]:
        future: Future[T] = Future()
        self._jobs.append(partial(_run_job, work, future))
        self._job_bell.send(b"\0")
        return future

    def before_updates(self, work: Callable[[], object]) -> None:
        self._releases.append(work)
        self._job_bell.send(b"\0")

    def run(self, tokenizer_files: dict[str, bytes]) -> None:
        """Announce the engine, and serve until the verifier ends. Raises EngineFailed."""
        engine, cache = self._engine, self._block_cache
        if cache is not None:
            BlockCacheServer(cache, self).start(self._sockets)
        blocks = None if cache is None else cache.description
        description = EngineDescription(
            engine.info, engine.max_draft_tokens, engine.cost_curve(), tokenizer_files, blocks
        )
        with suppress(ConnectionError), self._job_bell, self._job_signal:
            self._steps.send(Loading(description=description))
            self._run_steps()

    def _run_steps(self) -> None:
        engine = self._engine
        result = BatchResult()
        report_at_s = 0.0
        while True:
            if engine.is_idle:
                self._wait_for_work(report_at_s - time.monotonic())
            else:
                self._wait_for_work(0.0 if result.request_ids else RETRY_S)
            is_due = time.monotonic() >= report_at_s
            if engine.is_idle and not is_due:
                continue
            previous, result = result, engine.step(self._wait_for_trees)
            if result.request_ids or result != previous or is_due:
                now = time.monotonic()
                report_at_s = now + IDLE_REPORT_S
                self._steps.send(SentResult(result, now))

    def _wait_for_work(self, timeout_s: float) -> None:
        """Apply all updates, and then run the jobs, which may expect the requests that those close to be freed."""
        readable, _, _ = select.select([self._sockets.steps, self._job_signal], [], [], max(0.0, timeout_s))
        if not readable:
            return
        if self._job_signal in readable:
            self._job_signal.recv(1 << 16)
        jobs = [self._jobs.popleft() for _ in range(len(self._jobs))]
        for _ in range(MAX_UPDATES):
            if not self._apply_update(0.0):
                break
        for job in jobs:
            job()
        if jobs and self._block_cache is not None:
            self._block_cache.start_copies()

    def _wait_for_trees(self, duration_s: float) -> None:
        deadline_s = time.monotonic() + duration_s
        with suppress(ConnectionError):  # the next read raises it again, outside the step
            while (remaining_s := deadline_s - time.monotonic()) > 0:
                self._apply_update(remaining_s)

    def _apply_update(self, timeout_s: float) -> bool:
        readable, _, _ = select.select([self._sockets.steps], [], [], timeout_s)
        while self._releases:
            self._releases.popleft()()
        if readable:
            self._engine.update(self._steps.receive(BatchUpdate))
        return bool(readable)


def _run_job[T](work: Callable[[], T], future: Future[T]) -> None:
    try:
        future.set_result(work())
    except Exception as error:  # noqa: BLE001  # passed to the waiting thread
        future.set_exception(error)
