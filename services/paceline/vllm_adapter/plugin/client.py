"""The blocking interface through which vLLM's step uses the pool, which runs on an event loop in its own thread."""

import asyncio
import logging
import threading
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable, KeysView, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.types.moving_average import Ema
from paceline.common.types.workers import Side, VerifierInfo
from paceline.speculation.cost import MAX_SLOWDOWN
from paceline.vllm_adapter.plugin import discovery
from paceline.vllm_adapter.plugin.options import PluginOptions
from paceline.vllm_adapter.plugin.pool import Pool, Round

log = logging.getLogger(__name__)

CLOSE_TIMEOUT_S = 5.0


class NewTokens(NamedTuple):
    tokens: Sequence[int]
    complete: bool  # False if more tokens follow, as after an outage; a draft would then be for the wrong position


ReadTokens = Callable[[Mapping[str, int]], Mapping[str, NewTokens]]
"""Reads requests' tokens from the device, each from the given position."""


class DraftClient:
    """A client of the draft pool, for one thread. Only ``propose`` blocks, and worker failures raise no error.

    Args:
        target: the model that the drafts are for.
        addresses: successive lists of the workers' addresses; by default from DNS.

    Raises:
        InvalidRequest: the credentials are unusable.
    """

    def __init__(
        self, options: PluginOptions, target: VerifierInfo, addresses: AsyncIterator[Collection[str]] | None = None
    ) -> None:
        self._deadline_s = options.deadline_ms / 1e3
        self._pool = Pool(options, target, partial(options.load_trust().channel, side=Side.DRAFT))
        self._lengths: dict[str, int] = {}  # tokens that the pool has been given, by request id
        self._step_s = Ema()  # from one call's drafts to the next call's tokens
        self._proposed_at: float | None = None
        self._warn = RateLimitedLogger(log)
        self._loop = asyncio.new_event_loop()
        self._task = self._loop.create_task(self._pool.run(addresses or discovery.watch(options.drafts)))
        self._thread = threading.Thread(target=self._run, name="paceline-drafts", daemon=True)
        self._thread.start()

    @property
    def request_ids(self) -> KeysView[str]:
        return self._lengths.keys()

    def add(self, request_id: str, tokens: Sequence[int], prompt_len: int, max_tokens: int) -> None:
        """Start drafting for a request, replacing any earlier one with this id."""
        self.remove(request_id)
        self._lengths[request_id] = len(tokens)
        self._submit(partial(self._pool.add, request_id, tuple(tokens), prompt_len, max_tokens))

    def remove(self, request_id: str) -> None:
        if self._lengths.pop(request_id, None) is not None:
            self._submit(partial(self._pool.remove, request_id))

    def propose(
        self, request_ids: Iterable[str], max_draft_tokens: int, read: ReadTokens
    ) -> dict[str, tuple[int, ...]]:
        """Return the drafts that arrive within the deadline, by request id. All their ids are in the vocabulary.

        ``read`` is called once, or not at all if no worker can draft. The deadline starts when it returns.
        """
        starts = {request_id: self._lengths[request_id] for request_id in request_ids if request_id in self._lengths}
        if not starts or not self._pool.can_draft:
            return {}
        new = read(starts)
        self._observe_step()
        for request_id, (tokens, _) in new.items():
            self._lengths[request_id] += len(tokens)
        current = Round(
            {request_id: tokens for request_id, (tokens, _) in new.items()},
            [request_id for request_id, (_, complete) in new.items() if complete],
            max_draft_tokens,
            self._step_s.get(0.0),
        )
        self._submit(partial(self._pool.begin_round, current))
        current.done.wait(self._deadline_s)
        self._submit(self._pool.end_round)
        self._proposed_at = time.monotonic()
        return current.drafts.copy()  # the event loop may still add to it

    def close(self) -> None:
        self._submit(self._task.cancel)
        self._thread.join(CLOSE_TIMEOUT_S)

    def _observe_step(self) -> None:
        """Measure vLLM's step. A much longer time was a prefill or idle time, and is clipped."""
        if self._proposed_at is not None:
            elapsed_s = time.monotonic() - self._proposed_at
            self._step_s.add(min(elapsed_s, MAX_SLOWDOWN * self._step_s.get(elapsed_s)))

    def _submit(self, work: Callable[[], object]) -> None:
        with suppress(RuntimeError):  # the loop is closed, and the pool has no workers
            self._loop.call_soon_threadsafe(work)

    def _run(self) -> None:
        self._loop.set_exception_handler(self._log_error)
        with asyncio.Runner(loop_factory=lambda: self._loop):
            try:
                self._loop.run_until_complete(self._task)
            except asyncio.CancelledError:
                pass
            except Exception:
                log.exception("the draft pool's client failed; vLLM continues without drafts")

    def _log_error(self, loop: asyncio.AbstractEventLoop, context: Mapping[str, object]) -> None:
        """A fault that recurs in every step must not flood the log."""
        error = context.get("exception")
        cause = error if isinstance(error, Exception) else None
        self._warn("internal error in the draft pool's client: %s", context["message"], cause=cause)
