"""The state machine of one request across retries and resumes. It does no I/O and reads no clock.

    next_request() ──▶ call ──▶ feed(response) ──▶ Chunk …  until done
       ▲                │
       └── wait ◀── on_failure(failure), which raises if there is no retry

Before Started, a retry repeats the original request. After it, a Resume replaces the input with the tokenised prompt,
the tokens received, the seed, the numerics class and the lease. The server continues after those tokens, and
``OutputAssembler`` checks that it does.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from paceline_client._assembly import OutputAssembler
from paceline_client._deadline import Deadline
from paceline_client._errors import (
    ConnectionLostError,
    DeadlineExceededError,
    PacelineError,
    RpcFailure,
    StreamClosedError,
    UnavailableError,
)
from paceline_client._proto import generation_pb2
from paceline_client._retry import RetryPolicy, RetryState
from paceline_client._types import Chunk, Generation, Partial


class RequestState:
    """The state of one request. ``now`` is monotonic time in seconds; ``random`` returns jitter in [0, 1)."""

    def __init__(
        self,
        request: generation_pb2.GenerateRequest,
        *,
        policy: RetryPolicy,
        timeout_s: float | None,
        now: float,
        random: Callable[[], float],
    ) -> None:
        self.output = OutputAssembler()
        self.done = False
        self.resumes = 0
        self.policy = policy
        self._request = request
        self._deadline = Deadline(timeout_s, now)
        self._retry = RetryState(policy, random)
        self._resuming = False
        self._image_positions: Sequence[generation_pb2.ImagePosition] = ()  # In the tokenised prompt.
        self._unread: deque[generation_pb2.Tokens] = deque()  # The remaining rounds of the latest message.
        self._progress_at: float | None = None  # When that arrived, until one of its rounds has counted as progress.

    @property
    def received(self) -> Partial:
        return Partial(self.output.text, tuple(self.output.tokens), self.output.started, self.output.unaudited)

    def next_request(self) -> generation_pb2.GenerateRequest:
        request = generation_pb2.GenerateRequest()
        request.CopyFrom(self._request)
        started = self.output.started
        if started is not None:
            request.ClearField("input")  # The server accepts an input or a resume, not both.
            request.model = started.model or request.model
            request.request_id = started.request_id or request.request_id
            request.resume.CopyFrom(
                generation_pb2.Resume(
                    prompt_token_ids=started.prompt_token_ids,
                    seed=started.seed,
                    numerics_class=self.output.numerics_class,
                    lease_epoch=self.output.lease_epoch,
                    session_id=self.output.session_id,
                    committed_token_ids=[token.id for token in self.output.tokens],
                    images=self._image_positions,
                )
            )
        self._resuming = started is not None
        return request

    def call_timeout_s(self, now: float) -> float | None:
        return self._deadline.call_timeout_s(now)

    def stall_s(self, now: float) -> float:
        return self._retry.stall_s(now)

    def feed(self, response: generation_pb2.GenerateResponse, now: float) -> Chunk | None:
        """Process a message and return its first new round, if any. Exhaust ``next_chunk`` before the next message.

        Raises ServerError on a protocol violation.
        """
        try:
            self._dispatch(response, now)
        except PacelineError as error:
            error.received = self.received
            raise
        self._progress_at = now
        return self.next_chunk()

    def next_chunk(self) -> Chunk | None:
        """Return the latest message's next new round, if any. Only now does that become part of ``received``."""
        while self._unread:
            try:
                chunk = self.output.add(self._unread.popleft())
            except PacelineError as error:
                error.received = self.received
                raise
            if chunk is None:
                continue
            if self._progress_at is not None and chunk.tokens:
                self._deadline.on_token()
                self._retry.on_progress(self._progress_at)
                self._progress_at = None
            return chunk
        return None

    def on_failure(self, failure: RpcFailure, now: float) -> float:
        """Return the seconds to wait before retrying, or raise the PacelineError that ends the request."""
        self.output.on_stream_lost()
        self._deadline.on_failure(now)
        has_started = self.output.started is not None
        overload = failure.overload and (has_started or self.policy.retry_overloaded)
        if not (failure.transient or overload):
            raise self._permanent_error(failure)
        delay_s = self._retry.on_failure(failure, now, started=has_started)
        if delay_s is None or delay_s >= self._deadline.retry_time_left_s(now):
            raise self._exhausted_error(failure, now)
        return delay_s

    def closed_error(self) -> StreamClosedError:
        return StreamClosedError(
            f"the stream was closed after {len(self.output.tokens)} tokens; open a new one", received=self.received
        )

    def generation(self, now: float) -> Generation:
        """Return the complete response. Requires ``done``."""
        output = self.output
        assert output.started is not None
        assert output.finish is not None
        assert output.usage is not None
        assert output.metrics is not None
        return Generation(
            text=output.text,
            tokens=tuple(output.tokens),
            started=output.started,
            finish=output.finish,
            usage=output.usage,
            speculation=output.metrics,
            resumes=self.resumes,
            stall_s=self.stall_s(now),
            class_changed=output.class_changed,
            prompt_logprobs=output.prompt_logprobs,
            lossy=output.lossy,
            unaudited=output.unaudited,
        )

    def _dispatch(self, response: generation_pb2.GenerateResponse, now: float) -> None:
        """Ignore a keep-alive, and any event of a newer server."""
        event = response.WhichOneof("event")
        if event == "started":
            self.output.start(response.started)
            self._image_positions = response.started.images
            self._deadline.on_started(now)
            self.resumes += self._resuming
            self._resuming = False  # A later Started on this stream is a session migration, not a resume.
        elif event == "tokens":
            self._unread.append(response.tokens)
        elif event == "rounds":
            self._unread.extend(response.rounds.rounds[:])
        elif event == "completed":
            self.output.complete(response.completed)
            self._retry.on_progress(now)
            self.done = True

    def _permanent_error(self, failure: RpcFailure) -> PacelineError:
        error = failure.to_error(self.received)
        if not isinstance(error, DeadlineExceededError):
            return error
        summary = f"timeout: the response was incomplete after {len(self.output.tokens)} tokens"
        if (timeout_s := self._deadline.timeout_s) is None:
            return DeadlineExceededError(f"{summary}: {failure}", received=self.received)
        return DeadlineExceededError(
            f"{summary} (timeout {timeout_s:g} s): {failure}; increase timeout or reduce max_tokens",
            received=self.received,
        )

    def _exhausted_error(self, failure: RpcFailure, now: float) -> PacelineError:
        num_retries = self._retry.total_retries
        summary = f"gave up after {num_retries} retries in {self.stall_s(now):.1f} s; last error: {failure}"
        if self.output.started is not None:
            num_tokens = len(self.output.tokens)
            return ConnectionLostError(
                f"connection lost after {num_tokens} tokens (kept in .received), {summary}", received=self.received
            )
        if failure.overload:
            return failure.to_error(self.received)
        return UnavailableError(f"no server took the request, {summary}", received=self.received)
