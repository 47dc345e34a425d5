"""The blocking client. Do not edit: ``python -m tools.unasync_client`` generates it from ``_async_client``."""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from random import SystemRandom
from typing import TYPE_CHECKING, Any, Generic, TypeVar

import grpc

from paceline_client import _sync_transport as transport
from paceline_client._address_check import AddressCheck
from paceline_client._base_stream import BaseStream
from paceline_client._chat import ChatResponse
from paceline_client._chat_requests import MessageLike
from paceline_client._config import BATCHED_ROUNDS, MODELS_TIMEOUT_S, WAITING_ROUNDS, Config, Metadata
from paceline_client._errors import TRUNCATED, PacelineError, RpcFailure, StreamClosedError
from paceline_client._failover import Failover
from paceline_client._options import ChatOptions, GenerateOptions, build_chat_request, build_request, check_timeout
from paceline_client._proto.generation_pb2 import GenerateResponse, ListModelsRequest, ListModelsResponse
from paceline_client._resume import RequestState
from paceline_client._retry import RetryPolicy, RetryState
from paceline_client._types import Chunk, Generation, Model
from paceline_client._wire import parse_models

if sys.version_info >= (3, 11):
    from typing import Self, Unpack
elif TYPE_CHECKING:
    from typing_extensions import Self, Unpack

T = TypeVar("T")
_SYSTEM_RANDOM = SystemRandom()


class Stream(BaseStream, Iterator[Chunk]):
    """A streaming response. Iterate over it to get one ``Chunk`` per round.

    Only one thread may read, but any thread may call ``close``. The request is sent on entering the context or on the
    first read. It is cancelled by leaving the context early.
    If the server fails, the stream resumes without losing or repeating a token; see ``RetryPolicy``.
    """

    def __init__(
        self,
        state: RequestState,
        servers: Failover[transport.Connection],
        metadata: Metadata,
        sleep: transport.Sleep,
        clock: Callable[[], float],
    ) -> None:
        super().__init__(state, servers, metadata, clock, transport.call_later)
        self._sleep = sleep
        self._closed = transport.Event()
        self._lock = transport.Lock()  # Keeps close() from missing a call that is being opened.

    def __enter__(self) -> Self:
        self._ensure_call()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def __next__(self) -> Chunk:
        """Return the next chunk. After a ``PacelineError``, every further read raises the same error."""
        if self._error is not None:
            raise self._error
        try:
            chunk = self._buffered_chunk() or self._next_chunk()
        except PacelineError as error:
            self._error = error
            self.close()
            raise
        if chunk is None:
            raise StopIteration
        return chunk

    def result(self) -> Generation:
        """Read to the end and return the whole response, including chunks already read. Raises ``PacelineError``."""
        for _ in self:
            pass
        return self._state.generation(self._clock())

    def close(self) -> None:
        """Cancel the request unless it is complete. Closing twice is safe."""
        self._closed.set()
        self._watchdog.stop()
        with self._lock:
            if self._call is not None:
                self._call.cancel()

    def _is_closed(self) -> bool:
        return self._closed.is_set() or self._servers.closed

    def _ensure_call(self) -> Any:
        if self._call is None and not self._state.done:
            with self._lock:
                if self._is_closed():
                    raise self._state.closed_error()
                self._open_call()
        return self._call

    def _buffered_chunk(self) -> Chunk | None:
        return None if self._is_closed() else self._state.next_chunk()

    def _next_chunk(self) -> Chunk | None:
        # The loop is bounded: the deadline or the watchdog ends every call, and the retry policy limits new ones.
        while not self._state.done:
            failure = TRUNCATED
            try:
                response = self._read(self._ensure_call())
            except grpc.RpcError as error:
                response = None
                failure = RpcFailure.from_error(error)
            if self._is_closed():
                raise self._state.closed_error()
            if response is None:
                transport.backoff(self._fail_over(failure), self._sleep, self._closed)
            elif (chunk := self._state.feed(response, self._clock())) is not None:
                return chunk
        call, self._call = self._call, None
        if call is not None:
            # Read the final status, so that the server does not see a cancelled call.
            with contextlib.suppress(grpc.RpcError):
                self._read(call)
        self._watchdog.stop()
        return None

    def _read(self, call: Any) -> GenerateResponse | None:
        self._watchdog.reading_since = self._clock()
        try:
            return transport.read(call, self._was_cancelled)
        finally:
            self._watchdog.reading_since = None

    def _was_cancelled(self) -> bool:
        return self._is_closed() or self._watchdog.expired


class ChatStream(Stream, Generic[T]):
    """A streaming chat response, whose chunks have ``reasoning``, ``content`` and ``tool_calls``."""

    response_type: type[T] | None = None

    def response(self) -> ChatResponse[T]:
        """Read to the end and return the parsed response, including chunks already read. Raises ``PacelineError``."""
        generation = self.result()
        message, truncated_call = self._state.output.message.result()
        return ChatResponse(message, generation, truncated_call, self.response_type)


class Client:
    """A blocking Paceline client. It is safe to share between threads.

    Args:
        address: One ``host:port``, or several in a list or separated by commas. The client fails over in that order.
            Defaults to PACELINE_ADDRESS, or 127.0.0.1:9000 if that is unset.
        api_key: Defaults to PACELINE_API_KEY. No key is sent if that is unset.
        credentials: TLS credentials, or None for plaintext.
        timeout: The default time limit of a request in seconds, including retries. With None, a request ends only
            after ten minutes without progress, or at the router's ``request_timeout_s``.
        retry: How to retry when a server fails.
        sleep, random, clock: Test hooks that replace sleeping, ``random.random`` and ``time.monotonic``.

    Raises:
        InvalidRequestError: An argument or environment variable is malformed.
    """

    def __init__(
        self,
        address: str | Sequence[str] | None = None,
        *,
        api_key: str | None = None,
        credentials: grpc.ChannelCredentials | None = None,
        timeout: float | None = None,
        retry: RetryPolicy | None = None,
        sleep: transport.Sleep = transport.DEFAULT_SLEEP,
        random: Callable[[], float] = _SYSTEM_RANDOM.random,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._config = Config.load(address, api_key, timeout, retry or RetryPolicy())
        self._sleep = sleep
        self._random = random
        self._clock = clock
        self._servers = Failover([transport.Connection(address, credentials) for address in self._config.addresses])

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def close(self) -> None:
        """Cancel all running requests and close the connections. Closing twice is safe."""
        self._servers.closed = True
        for server in self._servers.items:
            server.close()

    def generate(self, prompt: str | Sequence[int] | None = None, **options: Unpack[GenerateOptions]) -> Generation:
        """Generate a completion and return it once it is finished. Raises ``PacelineError``.

        The server sends 16 rounds at once, so an error's ``received`` may lack some. Use ``stream`` to
        get the rounds as they are generated.

        Args:
            prompt: Text, which is tokenised without a chat template, or token ids. Omit it when passing ``messages``.
            options: See ``GenerateOptions``.
        """
        with self._stream(prompt, options, BATCHED_ROUNDS) as stream:
            return stream.result()

    def stream(self, prompt: str | Sequence[int] | None = None, **options: Unpack[GenerateOptions]) -> Stream:
        """Stream a completion. Takes the arguments of ``generate``; use the result as a context manager.

        An invalid argument raises ``InvalidRequestError`` here. All other errors are raised while reading.
        """
        return self._stream(prompt, options, WAITING_ROUNDS)

    def chat(
        self, messages: Sequence[MessageLike], *, response_type: type[T] | None = None, **options: Unpack[ChatOptions]
    ) -> ChatResponse[T]:
        """Return the assistant's next message, with its reasoning and tool calls. Raises ``PacelineError``.

        Args:
            messages: The conversation, as ``Message`` objects or as mappings in OpenAI's format.
            response_type: A type that Pydantic can validate. The content then matches it; see ``ChatResponse.parsed``.
            options: See ``ChatOptions``.
        """
        with self._chat_stream(messages, response_type, options, BATCHED_ROUNDS) as stream:
            return stream.response()

    def chat_stream(
        self, messages: Sequence[MessageLike], *, response_type: type[T] | None = None, **options: Unpack[ChatOptions]
    ) -> ChatStream[T]:
        """Stream the assistant's next message. Takes the arguments of ``chat``; see also ``stream``."""
        return self._chat_stream(messages, response_type, options, WAITING_ROUNDS)

    def models(self, *, timeout: float = MODELS_TIMEOUT_S) -> tuple[Model, ...]:
        """List the served models. ``timeout`` is in seconds and includes retries. Raises ``PacelineError``."""
        return parse_models(self._list_models(timeout))

    def http_port(self, *, timeout: float = MODELS_TIMEOUT_S) -> int:
        """Return the port of the HTTP API on the server's host, or 0 if it is not reported. See ``models``."""
        response = self._list_models(timeout)
        return response.http_port

    def _stream(self, prompt: str | Sequence[int] | None, options: GenerateOptions, extra: Metadata) -> Stream:
        request = build_request(prompt, options)
        state, metadata = self._config.prepare_request(request, options, self._clock(), self._random)
        return Stream(state, self._servers, metadata + extra, self._sleep, self._clock)

    def _chat_stream(
        self, messages: Sequence[MessageLike], response_type: type[T] | None, options: ChatOptions, extra: Metadata
    ) -> ChatStream[T]:
        request = build_chat_request(messages, response_type, options)
        state, metadata = self._config.prepare_request(request, options, self._clock(), self._random)
        stream = ChatStream[T](state, self._servers, metadata + extra, self._sleep, self._clock)
        stream.response_type = response_type
        return stream

    def _list_models(self, timeout_s: float) -> ListModelsResponse:
        deadline = self._clock() + check_timeout(timeout_s)
        retry = RetryState(self._config.retry, self._random)
        addresses = AddressCheck(self._servers, self._config.retry)
        while not self._servers.closed:
            index, server = self._servers.current()
            left_s = max(0.0, deadline - self._clock())
            list_models: transport.UnaryRpc[ListModelsRequest, ListModelsResponse] = server.channel().list_models
            try:
                return list_models(ListModelsRequest(), timeout=left_s, metadata=self._config.metadata())
            except grpc.RpcError as error:
                failure = RpcFailure.from_error(error)
            delay_s = retry.on_unary_failure(failure, self._clock(), deadline)
            if delay_s is None:
                raise failure.to_error()
            addresses.before_retry(index, failure)
            self._servers.mark_failed(index)
            transport.backoff(delay_s, self._sleep)
        raise StreamClosedError("the client is closed; create a new one")
