"""The gRPC frontend: serves GenerationService from a router backend."""

import re
from collections.abc import Mapping
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import partial

import grpc
from paceline_client.transport import (
    GATHER_KEY,
    IDEMPOTENCY_KEY,
    KEEP_ALIVE_KEY,
    MODEL_DIGEST_KEY,
    RETRY_NUMBER_KEY,
    ROUNDS_KEY,
)

from paceline.common.runtime.rpc.calls import SLOW_READER_S, AuthInterceptor, Context, abort, writing
from paceline.common.runtime.rpc.certificates import Certificates
from paceline.common.runtime.rpc.server import MAX_MESSAGE_BYTES, WorkerServer
from paceline.common.runtime.threads.offload import offload
from paceline.common.types.errors import DeadlineExceeded, Described, InvalidRequest, NotFound
from paceline.common.types.requests import EACH_ROUND, MAX_CHUNK_ROUNDS, Delivery, Request, Started
from paceline.common.types.response_ids import MAX_ID_CHARS
from paceline.router.backend import Backend, listed_models
from paceline.router.grpc.chat import client_error
from paceline.router.grpc.large_requests import MAX_REQUEST_BYTES, LargeRequestGuard, TooLarge
from paceline.router.grpc.token_texts import TokenTexts
from paceline.router.grpc.wire import from_generate, reject_unknown_fields, to_model, to_response
from paceline.router.headers import merge_headers, parse_baggage, parse_trace_context
from paceline.router.keep_alive import keeping_alive
from paceline.router.tenants.auth import Keys
from paceline.router.tenants.meter import Meter
from paceline.v1 import generation_pb2 as generation
from paceline.v1 import generation_pb2_grpc as generation_grpc

SERVICE_NAME = generation.DESCRIPTOR.services_by_name["GenerationService"].full_name
_IDEMPOTENCY_KEY = re.compile(r"[\w-]{16,128}", re.ASCII)
_RETRY_NUMBER = re.compile(r"[0-9]{1,9}")
_KEEP_ALIVE = generation.GenerateResponse()


@dataclass(frozen=True, eq=False)
class GenerationService(generation_grpc.GenerationServiceServicer):
    backend: Backend
    keys: Keys
    http_port: int = 0
    slow_reader_s: float = SLOW_READER_S
    keep_alive_s: float = 0.0

    async def Generate(self, message: generation.GenerateRequest | TooLarge, context: Context) -> None:  # noqa: N802
        """Write responses instead of yielding them, so that cancelling the call closes the generator at once."""
        if isinstance(message, TooLarge):
            details = f"Received message larger than max ({message.num_bytes} vs. {MAX_MESSAGE_BYTES})"  # as gRPC does
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, details)
        try:
            headers = merge_headers(context.invocation_metadata() or ())
            request, meter = await self._parse_request(message, headers, context)
            keep_alive_s = self.keep_alive_s if headers.get(KEEP_ALIVE_KEY) == "true" else 0.0
            async with (
                writing(context, self.slow_reader_s) as write,  # a stalled reader must not hold a session for ever
                keeping_alive(write, partial(write, _KEEP_ALIVE), keep_alive_s) as write_event,
                aclosing(self.backend.stream(request, meter)) as events,
            ):
                texts: TokenTexts | None = None
                has_started = False
                async for event in events:
                    if not has_started and isinstance(event, Started):  # a later one continues the same output
                        has_started = True
                        texts = self._token_texts(request, event)
                    await write_event(to_response(event, with_deltas=request.chat is not None, texts=texts))
        except TimeoutError:
            await abort(context, DeadlineExceeded(f"the client read nothing for {self.slow_reader_s:g} s"))
        except Exception as error:  # noqa: BLE001  # becomes the call's status; abort logs internal errors
            await abort(context, client_error(error))

    async def ListModels(  # noqa: N802
        self, message: generation.ListModelsRequest, context: Context
    ) -> generation.ListModelsResponse:
        try:
            reject_unknown_fields(message)
            caller = self.keys.authenticate(merge_headers(context.invocation_metadata() or ()))
            models = [to_model(model) for model in listed_models(self.backend, caller.tenant, caller.quota)]
            return generation.ListModelsResponse(models=models, http_port=self.http_port)
        except Exception as error:
            await abort(context, error)
            raise  # abort always raises

    def _token_texts(self, request: Request, started: Started) -> TokenTexts | None:
        try:
            codec, _ = self.backend.codec(started.model, started.model_digest)
        except NotFound:  # its last verifier has just left
            return None
        if codec is None:
            return None
        committed = request.resume.committed if request.resume else ()
        return TokenTexts(codec, request.sampling, started.prompt_tokens, committed)

    async def _parse_request(
        self, message: generation.GenerateRequest, headers: dict[str, str], context: Context
    ) -> tuple[Request, Meter]:
        caller = self.keys.authenticate(headers)
        idempotency_key, retry_number = _idempotency(headers)
        admit = Meter.admit_resume if message.HasField("resume") or retry_number else Meter.admit
        meter = await admit(caller)
        context.set_trailing_metadata(tuple(caller.rate.headers().items()))
        timeout_s = context.time_remaining()
        if timeout_s is not None and timeout_s <= 0:
            raise DeadlineExceeded("the deadline passed before the request was read")
        max_tokens = self.backend.longest_context()
        trace = parse_trace_context(headers)
        try:
            parse = partial(
                from_generate, message, caller=caller, timeout_s=timeout_s, trace=trace, max_input_tokens=max_tokens
            )
            request = await offload(caller.tenant, parse, num_bytes=message.ByteSize())
        except InvalidRequest as error:
            request_id = "" if error.field == "request_id" else message.request_id[:MAX_ID_CHARS]
            self.backend.record_rejection(Request(request_id=request_id, tenant=caller.tenant), error)
            raise
        request = replace(
            request,
            baggage=parse_baggage(headers),
            delivery=_delivery(headers),
            idempotency_key=idempotency_key,
            retry_number=retry_number,
            resume=request.resume and replace(request.resume, model_digest=headers.get(MODEL_DIGEST_KEY, "")),
        )
        return request, meter


def grpc_ingress(
    backend: Backend,
    keys: Keys,
    host: str,
    port: int,
    *,
    max_calls: int,
    shared: bool,
    http_port: int = 0,
    certificates: Certificates | None = None,
    keep_alive_s: float = 0.0,
) -> WorkerServer:
    """Create the gRPC server. ``shared`` lets other replicas use the port; ``http_port`` is advertised to clients."""
    service = GenerationService(backend, keys, http_port=http_port, keep_alive_s=keep_alive_s)
    return WorkerServer(
        host,
        port,
        services=(SERVICE_NAME,),
        add=partial(generation_grpc.add_GenerationServiceServicer_to_server, service),
        max_calls=max_calls,
        reuse_port=shared,
        certificates=certificates,
        interceptors=[
            AuthInterceptor(lambda metadata: keys.authenticate(merge_headers(metadata))),
            LargeRequestGuard(),
        ],
        max_request_bytes=MAX_REQUEST_BYTES,
    )


def _idempotency(headers: Mapping[str, str]) -> tuple[str, int]:
    """Return the idempotency key, which may be empty, and the retry number."""
    key = headers.get(IDEMPOTENCY_KEY, "")
    number = headers.get(RETRY_NUMBER_KEY, "0")
    if not _RETRY_NUMBER.fullmatch(number):
        raise InvalidRequest(RETRY_NUMBER_KEY, expected="a whole number of at most 9 digits", got=number)
    if (key or int(number)) and not _IDEMPOTENCY_KEY.fullmatch(key):
        expected = "16 to 128 random characters from A-Z a-z 0-9 _ -"
        raise InvalidRequest(IDEMPOTENCY_KEY, expected=expected, got=Described(f"another value of length {len(key)}"))
    return key, int(number)


def _delivery(headers: Mapping[str, str]) -> Delivery:
    """Only a client that asks for ``Rounds`` messages gets them. Others would ignore them, and lose tokens."""
    value = headers.get(ROUNDS_KEY)
    if value is None:
        return Delivery(by_round=True) if headers.get(GATHER_KEY) == "true" else EACH_ROUND
    if value not in map(str, range(1, MAX_CHUNK_ROUNDS + 1)):
        raise InvalidRequest(ROUNDS_KEY, expected=f"a whole number from 1 to {MAX_CHUNK_ROUNDS}", got=value)
    return Delivery(max_rounds=int(value), is_stream=False, by_round=True)
