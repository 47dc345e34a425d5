"""Runs calls that may hang off the event loop, with bounds on their wait and on their backlog."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor


class BoundedThread:
    """One thread, started on first use. A call that hangs cannot starve the event loop's default executor."""

    def __init__(self, name: str, max_pending: int = 1024) -> None:
        self._executor = ThreadPoolExecutor(1, name)
        self._backlog = threading.BoundedSemaphore(max_pending)

    async def run[T](self, function: Callable[[], T], timeout_s: float) -> T:
        """Run ``function`` in the thread, unless its caller times out or is cancelled before it starts.

        Raises TimeoutError after ``timeout_s``, or at once if too many calls are queued.
        """
        if not self._backlog.acquire(blocking=False):
            raise TimeoutError("too many calls are waiting")
        abandoned = threading.Event()

        def call() -> T:
            try:
                if abandoned.is_set():
                    raise TimeoutError
                return function()
            finally:
                self._backlog.release()

        result = asyncio.wrap_future(self._executor.submit(call))
        result.add_done_callback(lambda done: done.cancelled() or done.exception())  # retrieved even if abandoned
        try:
            # This never cancels the call, which would then stay in the executor's queue without counting as backlog.
            await asyncio.wait([result], timeout=timeout_s)
        finally:
            abandoned.set()
        if not result.done():
            raise TimeoutError
        return result.result()

    def close(self) -> None:
        self._executor.shutdown(wait=False, cancel_futures=True)
