"""The part of a stream that never waits, shared by the blocking and the asyncio client."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import grpc

from paceline_client._address_check import AddressCheck
from paceline_client._config import Metadata
from paceline_client._errors import PacelineError, RpcFailure
from paceline_client._failover import Failover
from paceline_client._idempotency import Idempotency
from paceline_client._resume import RequestState
from paceline_client._types import Finish, Partial, SpeculationMetrics, Started, Usage
from paceline_client._watchdog import MAX_SILENCE_S, CallLater, Watchdog
from paceline_client.transport import MODEL_DIGEST_KEY

_SILENT = RpcFailure(grpc.StatusCode.DEADLINE_EXCEEDED, f"the server sent nothing for {MAX_SILENCE_S:g} s")


class BaseStream:
    def __init__(
        self,
        state: RequestState,
        servers: Failover[Any],
        metadata: Metadata,
        clock: Callable[[], float],
        call_later: CallLater,
    ) -> None:
        self._state = state
        self._servers = servers
        self._metadata = metadata
        self._idempotency = Idempotency()
        self._clock = clock
        self._call: Any = None
        self._watchdog = Watchdog(call_later, clock)
        self._server_index = 0
        self._addresses = AddressCheck(servers, state.policy)
        self._error: PacelineError | None = None

    @property
    def started(self) -> Started | None:
        """The request's model, prompt and seed, or None before the first message. Resuming does not change it."""
        return self._state.output.started

    @property
    def trace_id(self) -> str:
        """The id of the request's trace. It is empty before the first message, and if the request is not traced."""
        return self.started.trace_id if self.started else ""

    @property
    def usage(self) -> Usage | None:
        """The token counts, or None until the response is complete."""
        return self._state.output.usage

    @property
    def finish(self) -> Finish | None:
        """The finish reason, or None until the response is complete."""
        return self._state.output.finish

    @property
    def speculation(self) -> SpeculationMetrics | None:
        """The speculative decoding metrics, or None until the response is complete."""
        return self._state.output.metrics

    @property
    def received(self) -> Partial:
        """The text and tokens received so far."""
        return self._state.received

    @property
    def lease_epoch(self) -> int:
        """The latest lease epoch, or 0 before the first message."""
        return self._state.output.lease_epoch

    @property
    def numerics_class(self) -> str:
        """The current numerics class, or an empty string before the first message."""
        return self._state.output.numerics_class

    @property
    def resumes(self) -> int:
        """The number of times the request was resumed after its stream broke."""
        return self._state.resumes

    @property
    def stall_s(self) -> float:
        """The total seconds between each stream failure and the next token."""
        return self._state.stall_s(self._clock())

    @property
    def class_changed(self) -> bool:
        """Whether the request moved to a different numerics class during generation."""
        return self._state.output.class_changed

    def _open_call(self) -> None:
        self._server_index, server = self._servers.current()
        timeout_s = self._state.call_timeout_s(self._clock())
        generate = server.channel().generate
        try:
            self._call = generate(self._state.next_request(), timeout=timeout_s, metadata=self._call_metadata())
        except ValueError as error:  # Another thread has just closed the client.
            raise self._state.closed_error() from error
        if timeout_s is None:
            self._watchdog.watch(self._call)

    def _call_metadata(self) -> Metadata:
        started = self.started
        if started is None:
            return (*self._metadata, *self._idempotency.metadata())
        resuming = {MODEL_DIGEST_KEY: self._state.output.model_digest}
        # Keep a resumed request in its trace, unless the caller's own context already does.
        if "traceparent" not in dict(self._metadata):
            resuming["traceparent"] = started.traceparent
        return (*self._metadata, *((key, value) for key, value in resuming.items() if value))

    def _fail_over(self, failure: RpcFailure) -> float:
        """Drop the failed call and return the seconds to wait before the next one. Raises if there is no retry."""
        self._watchdog.stop()
        delay_s = self._state.on_failure(_SILENT if self._watchdog.expired else failure, self._clock())
        if self.started is None:
            self._idempotency.on_failure(failure)
            self._addresses.before_retry(self._server_index, failure, self.received)
        self._servers.mark_failed(self._server_index)
        self._call = None
        return delay_s
