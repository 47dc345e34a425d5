"""Turns an HTTP request to any generation endpoint into the router's requests and a response."""

import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from starlette.requests import ClientDisconnect
from starlette.requests import Request as HttpRequest
from starlette.types import ASGIApp

from paceline.common.config.router import UnknownFields
from paceline.common.types.errors import InvalidRequest, PacelineError, Unavailable
from paceline.common.types.requests import Delivery, Request
from paceline.common.types.response_ids import new_nonce, safe_request_id
from paceline.router.backend import Backend
from paceline.router.headers import REQUEST_ID_HEADER, merge_headers, parse_baggage, parse_trace_context
from paceline.router.http.body import BodyReader
from paceline.router.http.choices import expand_choices
from paceline.router.http.completions import CompletionBuilder
from paceline.router.http.endpoints import Endpoint, ReadBody
from paceline.router.http.idempotency import Attempt, Replay, idempotency_key
from paceline.router.http.requests import ParsedRequest
from paceline.router.http.storage.service import Storage
from paceline.router.http.stream import GenerationResponse
from paceline.router.http.warning_reporter import WarningReporter
from paceline.router.tenants.auth import Caller
from paceline.router.tenants.meter import Meter
from paceline.router.validation import (
    check_logprob_count,
    max_tokens_with_logprobs,
)


@dataclass(frozen=True, eq=False)
class GenerationRoutes:
    """The settings are described in ``http_app``."""

    backend: Backend
    authenticate: Callable[[HttpRequest], Caller]
    body_reader: BodyReader
    storage: Storage
    max_tokens: int | None
    unknown_fields: UnknownFields
    warning_reporter: WarningReporter
    keep_alive_s: float

    async def generate(self, endpoint: Endpoint, request: HttpRequest) -> ASGIApp:
        headers = merge_headers(request.headers.items())
        try:
            caller = self.authenticate(request)  # first, so that unauthenticated bodies are never read
        except PacelineError as error:
            return endpoint.error_response(error, {})
        header_id = safe_request_id(request.headers.get(REQUEST_ID_HEADER, "").strip())  # the first of several
        request_id = header_id or uuid.uuid4().hex  # generated here, so that error responses carry one too
        trace = parse_trace_context(headers)
        baggage = parse_baggage(headers)
        meter = None
        try:
            key = idempotency_key(headers)
            meter = await (Meter.admit_resume if key else Meter.admit)(caller)  # the first attempt may use up the limit
            max_token_ids = self.backend.longest_context()
            read_body = partial(
                self.body_reader.read, request, caller.tenant, max_token_ids, has_media=endpoint.has_media
            )
            attempt = Attempt(self.storage, caller, key) if key else None
            async with _claiming(read_body, attempt, endpoint, meter) as read:
                requested, make_output = await endpoint.read(read, caller, self.unknown_fields)
                chosen_id = header_id or requested.request_id
                parsed = replace(self._limit_logprobs(requested), id_nonce=new_nonce() if chosen_id else "")
                output = make_output(CompletionBuilder(parsed, self.backend.token_reader), parsed)
        except Replay as replay:
            replay.response.headers.update(caller.rate.headers())
            return replay.response
        except ClientDisconnect:
            raise
        except Exception as error:  # noqa: BLE001 - like the application's handler, but with these headers
            if isinstance(error, InvalidRequest):
                rejected = Request(request_id=request_id, tenant=caller.tenant, trace=trace, baggage=baggage)
                self.backend.record_rejection(rejected, error)
            elif meter and isinstance(error, Unavailable):  # retries during an outage must not use up the rate limit
                meter.refund_request()
            ids = dict.fromkeys(endpoint.request_id_headers, request_id)
            return endpoint.error_response(error, ids | caller.rate.headers())
        base = replace(
            caller.identify(parsed.to_request()),
            request_id=chosen_id or request_id,
            trace=trace,
            baggage=baggage,
            response_id_prefix=endpoint.id_prefix + parsed.id_nonce,
            delivery=Delivery(is_stream=parsed.stream, by_round=parsed.has_round_events),
        )
        if attempt is not None:
            attempt.response_id = base.response_id_prefix + base.request_id
        return GenerationResponse(
            self.backend,
            expand_choices(base, parsed),
            output.builder,
            parsed,
            meter,
            endpoint.error_response,
            endpoint.request_id_headers,
            echoes_request=endpoint.echoes_request or parsed.echo or parsed.return_token_ids,
            keep_alive_s=self.keep_alive_s,
            on_start=partial(self.warning_reporter.report, endpoint.name, parsed),
            store=output.store,
            attempt=attempt,
        )

    def _limit_logprobs(self, parsed: ParsedRequest) -> ParsedRequest:
        """Bound the log probabilities of a non-streaming response, which are serialised in one piece.

        An unset ``max_tokens`` is lowered to fit the bound. An explicit one that exceeds it raises InvalidRequest.
        """
        sampling = parsed.sampling
        if parsed.stream or sampling.logprobs is None:
            return parsed
        max_tokens = self.max_tokens or self.backend.longest_context()
        if sampling.max_tokens is None:
            max_tokens = min(max_tokens, max_tokens_with_logprobs(parsed.num_choices, sampling.logprobs))
            return replace(parsed, sampling=replace(sampling, max_tokens=max_tokens))
        check_logprob_count("logprobs", parsed.num_choices * min(sampling.max_tokens, max_tokens), sampling.logprobs)
        return parsed


@asynccontextmanager
async def _claiming(
    read_body: ReadBody, attempt: Attempt | None, endpoint: Endpoint, meter: Meter
) -> AsyncIterator[ReadBody]:
    """Yield a ``read_body`` that also claims the idempotency key, which is freed if the block fails."""
    if attempt is None:
        yield read_body
        return
    try:
        yield partial(_read_and_claim, read_body, attempt, endpoint, meter)
    except BaseException:
        await attempt.settle(is_charged=False)
        raise


@asynccontextmanager
async def _read_and_claim[T](
    read_body: ReadBody, attempt: Attempt, endpoint: Endpoint, meter: Meter, parse: Callable[[dict[str, Any]], T]
) -> AsyncIterator[T]:
    """Claim the key before the endpoint goes on, since a repeated request may refer to what has since been deleted."""

    def inspect_and_parse(body: dict[str, Any]) -> T:
        attempt.inspect(endpoint.name, body)
        return parse(body)

    async with read_body(inspect_and_parse) as parsed:
        await attempt.claim()
        if meter.refusal is not None:
            raise meter.refusal
        yield parsed
