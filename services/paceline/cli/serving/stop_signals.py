"""How ``paceline serve`` answers SIGINT, SIGTERM and SIGHUP."""

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Iterator

from paceline.cli.serving.start_progress import StartProgress
from paceline.common.runtime.programs.process import handled_signals
from paceline.common.terminal.errors import FAILED, INTERRUPTED
from paceline.local.cluster import LocalCluster

DUPLICATE_WINDOW_S = 2.0  # a wrapper such as `timeout` or `uv run` forwards a signal that this process also gets


def demands_kill(first: int, later: int, elapsed_s: float) -> bool:
    """Whether a signal during shutdown is impatience, rather than an echo of the first or a closed terminal."""
    if first == later == signal.SIGINT:
        return True
    return later != signal.SIGHUP and elapsed_s > DUPLICATE_WINDOW_S


@contextlib.contextmanager
def stopping_on_signals(cluster: LocalCluster, progress: StartProgress) -> Iterator[list[int]]:
    """The first signal cancels the current task, which stops the cluster. Yields the signals that have arrived."""
    received: list[int] = []
    first_at = 0.0
    task, loop = asyncio.current_task(), asyncio.get_running_loop()
    assert task is not None

    def handle(number: int) -> None:
        nonlocal first_at
        received.append(number)
        if len(received) == 1:
            first_at = time.monotonic()
            if not cluster.is_stopping:  # after a failure, whose exit code must not be lost
                cluster.prepare_to_stop()
                task.cancel()
            progress.note("stopping; press Ctrl-C again to kill all processes")
        elif demands_kill(received[0], number, time.monotonic() - first_at):
            cluster.kill_now()
            progress.stop()
            os._exit(INTERRUPTED if number == signal.SIGINT else FAILED)

    numbers = handled_signals(signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    for number in numbers:
        loop.add_signal_handler(number, handle, number)
    try:
        yield received
    finally:
        for number in numbers:
            loop.remove_signal_handler(number)
