"""What a verifier sends to its routers: results, heartbeats and the state of its cache tiers."""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from paceline.cache.prefixes.tiers import TieredCache
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.runtime.rpc.server import MAX_MESSAGE_BYTES
from paceline.common.runtime.worker.streams import RouterStream, Streams
from paceline.common.types import wire
from paceline.common.types.errors import Overloaded
from paceline.common.types.messages import Resync, ResyncReason, StepReport, VerifyResult
from paceline.common.types.workers import CacheTier, CacheUsage
from paceline.v1 import verifier_pb2 as pb
from paceline.verifier.verifier import Verifier

log = logging.getLogger(__name__)

RETRY_STUCK_S = 1.0
HEARTBEAT_S = 1.0
SPLIT_MESSAGE_BYTES = MAX_MESSAGE_BYTES // 4
MAX_GATHERED_BYTES = 256 << 10
MAX_RESULT_BYTES = MAX_MESSAGE_BYTES - 1024  # leaves space for the message's other fields


class VerdictStream(RouterStream):
    """The result stream to one router. A router that stops reading loses the stream and its sessions."""

    cost_curve: Sequence[tuple[int, float]] = ()  # the last that was sent
    step_id = 0  # of the last step that was reported
    step_interval_s = 0.0  # that the router asks for while it is behind
    _gathered: pb.VerifyBatchResult | None = None
    _gathered_bytes = 0
    _timer: asyncio.TimerHandle | None = None
    _last_step_sent_s = -math.inf

    def send_step(self, message: pb.VerifyBatchResult) -> None:
        """Send a step's results. Steps within ``step_interval_s`` of the last message are coalesced into the next."""
        if self._gathered is None:
            self._gathered, self._gathered_bytes = message, 0
        else:
            self._gathered.later_steps.append(message)
        wait_s = self._last_step_sent_s + self.step_interval_s - time.monotonic()
        if wait_s > 0:
            self._gathered_bytes += message.ByteSize()
        if wait_s <= 0 or self._gathered_bytes > MAX_GATHERED_BYTES:
            self._send_gathered()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(wait_s, self._send_gathered)

    def send(self, message: Any) -> None:
        """Flush buffered steps first. A heartbeat omits finished rounds, which would look lost if it came earlier."""
        self._send_gathered()
        super().send(message)

    def close(self) -> None:
        self._send_gathered()
        super().close()

    def _send_gathered(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        message, self._gathered, self._timer = self._gathered, None, None
        if message is not None:
            self._last_step_sent_s = time.monotonic()
            message.sent_us = round(1e6 * self._last_step_sent_s)
            super().send(message)

    def _overflow(self, message: Any) -> None:
        text = f"router {self.router_id} has {self._max_unsent} unread messages"
        self.failure = Overloaded(text, retry_after_s=RETRY_STUCK_S)
        while not self._unsent.empty():
            self._unsent.get_nowait()
        self.close()


class VerdictStreams(Streams):
    def __init__(self) -> None:
        super().__init__(VerdictStream, pb.VerifyBatchResult(leaving=True))
        self._log_failure = RateLimitedLogger(log)
        self._cache_report: pb.VerifyBatchResult | None = None
        self._cost_curve: tuple[tuple[int, float], ...] = ()
        self._last_step = StepReport()

    def add(self) -> RouterStream:
        stream = super().add()
        if self._cache_report is not None:
            stream.send(self._cache_report)
        return stream

    def report_cache_tiers(self, tiers: tuple[CacheTier, ...], usage: CacheUsage) -> None:
        """Send the state of the cache tiers if it has changed. Routers that connect later receive it too."""
        report = wire.to_cache(tiers)
        report.cache_usage.CopyFrom(wire.to_cache_usage(usage))
        if report != self._cache_report:
            self._cache_report = report
            for stream in self._open:
                stream.send(report)

    def encode(self, result: VerifyResult) -> pb.VerifyResult:
        """Encode a result. If that fails, or it exceeds one message, encode a failure of its session instead."""
        try:
            message = wire.to_verify_result(result)
            if message.ByteSize() > MAX_RESULT_BYTES:
                raise ValueError(f"a result of {message.ByteSize()} bytes exceeds the limit of {MAX_RESULT_BYTES}")
        except Exception as error:  # noqa: BLE001  # the other sessions' results must still be sent
            result = VerifyResult(result.fence, Resync(ResyncReason.FAILED, cause=error))
            message = wire.to_verify_result(result)
        cause = result.outcome.cause if isinstance(result.outcome, Resync) else None
        if cause is not None:
            self._log_failure("session %s failed: %r", result.fence.session_id, cause, cause=cause)
        return message

    def deliver(self, results_by_router: Mapping[str, Sequence[VerifyResult]], step: StepReport) -> None:
        """Send a step's results as one message per router that is still connected.

        Logprobs can make it necessary to split a message; the first part then carries the step report.
        """
        self._last_step = step
        self._cost_curve = step.cost_curve or self._cost_curve  # its own step may have no result for a router
        for router_id, results in results_by_router.items():
            stream = self.latest(router_id)
            if not isinstance(stream, VerdictStream):
                continue
            report = step if stream.cost_curve is self._cost_curve else replace(step, cost_curve=self._cost_curve)
            stream.cost_curve = self._cost_curve
            stream.step_id = step.step_id
            message = pb.VerifyBatchResult(step=wire.to_step(report))
            num_bytes = 0
            for result in _encode_columns(results, message):
                encoded = self.encode(result)
                num_bytes += encoded.ByteSize()
                if num_bytes > SPLIT_MESSAGE_BYTES and message.results:
                    stream.send(message)
                    message = pb.VerifyBatchResult()
                    num_bytes = encoded.ByteSize()
                message.results.append(encoded)
            if num_bytes > MAX_GATHERED_BYTES:  # with others, it might exceed the limit of a message
                stream.send(message)
            else:
                stream.send_step(message)

    def report_progress(self, stream: RouterStream) -> None:
        """Report the latest step to a router for which it had no result, as during a prefill.

        The report has no duration, because routers take a timed step for one that decoded their sessions.
        """
        step = self._last_step
        if isinstance(stream, VerdictStream) and stream.step_id != step.step_id:
            stream.step_id = step.step_id
            stream.send(pb.VerifyBatchResult(step=wire.to_step(replace(step, duration_us=0, cost_curve=()))))


def _encode_columns(results: Sequence[VerifyResult], message: pb.VerifyBatchResult) -> Sequence[VerifyResult]:
    """Return the results that remain to be encoded: all of them if one is invalid, so that it fails alone."""
    try:
        return wire.to_verdicts(results, message.verdicts)
    except TypeError, ValueError:
        message.ClearField("verdicts")
        return results


class Heartbeats:
    """Periodically sends each router its pending rounds, whether they advance, and the KV cache usage.

    None is sent while the engine is stalled, so that routers move their sessions as they do from a frozen verifier.
    """

    def __init__(
        self, streams: VerdictStreams, verifier: Verifier, is_stalled: Callable[[], bool] = lambda: False
    ) -> None:
        self._is_stalled = is_stalled
        self._streams = streams
        self._verifier = verifier

    async def run(self) -> None:
        while True:
            await asyncio.sleep(HEARTBEAT_S)
            if not self._is_stalled():
                self.beat()

    def beat(self) -> None:
        """Send a heartbeat on every stream, even an unused one: routers assign no sessions to a silent verifier."""
        kv_held = self._verifier.num_used_kv_tokens
        for stream in self._streams:
            session_ids = self._verifier.pending_session_ids(stream.router_id)
            if session_ids:
                self._streams.report_progress(stream)
            heartbeat = pb.Heartbeat(
                session_ids=session_ids, kv_held=kv_held, num_received_tasks=stream.num_received_tasks
            )
            stream.send(pb.VerifyBatchResult(heartbeat=heartbeat))

    def close(self) -> None:
        pass


class CacheTierReporter:
    def __init__(self, streams: VerdictStreams, tiers: TieredCache, usage: Callable[[], CacheUsage]) -> None:
        self._streams = streams
        self._usage = usage
        self._tiers = tiers

    async def run(self) -> None:
        while True:
            self._streams.report_cache_tiers(self._tiers.states(), self._usage())
            await asyncio.sleep(HEARTBEAT_S)

    def close(self) -> None:
        pass
