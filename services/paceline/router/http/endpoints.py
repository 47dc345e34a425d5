"""The generation endpoints. They differ only in how they read a body and present the output and errors."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from dataclasses import dataclass
from typing import Any

from paceline.router.headers import REQUEST_ID_HEADER
from paceline.router.http.anthropic import request as anthropic
from paceline.router.http.anthropic.builder import MessageBuilder, anthropic_error_response
from paceline.router.http.completions import CompletionBuilder
from paceline.router.http.requests import CHAT_FIELDS, COMPLETION_FIELDS, ParsedRequest, parse_chat, parse_completion
from paceline.router.http.responses import request as responses
from paceline.router.http.responses.builder import ResponseBuilder
from paceline.router.http.stream import ErrorResponse, OutputBuilder
from paceline.runtime.http.errors import error_response


@dataclass(frozen=True, slots=True)
class Endpoint:
    parse: Callable[[Mapping[str, Any]], ParsedRequest]
    fields: Set[str]  # the known ones
    builder: Callable[[CompletionBuilder, Mapping[str, Any]], OutputBuilder] = lambda completion, _body: completion
    error_response: ErrorResponse = error_response
    request_id_headers: tuple[str, ...] = (REQUEST_ID_HEADER,)


COMPLETIONS = Endpoint(parse_completion, COMPLETION_FIELDS)
CHAT_COMPLETIONS = Endpoint(parse_chat, CHAT_FIELDS)
RESPONSES = Endpoint(responses.parse_response, responses.FIELDS, ResponseBuilder)
ANTHROPIC = Endpoint(
    anthropic.parse_message_request,
    anthropic.FIELDS,
    lambda _completion, body: MessageBuilder(body),
    anthropic_error_response,
    (REQUEST_ID_HEADER, "request-id"),
)
