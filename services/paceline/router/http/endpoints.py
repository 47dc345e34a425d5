"""The generation endpoints. They differ only in how they read a body and present the output and errors."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from paceline.config.router import UnknownFields
from paceline.router.headers import REQUEST_ID_HEADER
from paceline.router.http.anthropic import request as anthropic
from paceline.router.http.anthropic.builder import MessageBuilder, anthropic_error_response
from paceline.router.http.completions import CompletionBuilder
from paceline.router.http.requests import ParsedRequest, parse_chat, parse_completion
from paceline.router.http.responses import request as responses
from paceline.router.http.responses.builder import ResponseBuilder
from paceline.router.http.stream import ErrorResponse, OutputBuilder
from paceline.router.http.unknown_fields import FieldFilter
from paceline.runtime.http.errors import error_response
from paceline.types.response_ids import CHAT_PREFIX, COMPLETION_PREFIX, MESSAGE_PREFIX, RESPONSE_PREFIX

MakeBuilder = Callable[[CompletionBuilder, ParsedRequest, Mapping[str, Any]], OutputBuilder]  # takes the body last


@dataclass(frozen=True, slots=True)
class Endpoint:
    name: str  # in metrics
    id_prefix: str  # of its responses
    parser: Callable[[Mapping[str, Any], FieldFilter], ParsedRequest]
    builder: MakeBuilder = lambda completion, _parsed, _body: completion
    error_response: ErrorResponse = error_response
    request_id_headers: tuple[str, ...] = (REQUEST_ID_HEADER,)
    has_media: bool = True
    changes_often: bool = False  # its vendor's agent adds fields with most releases

    def parse(self, body: Mapping[str, Any], unknown_fields: UnknownFields) -> ParsedRequest:
        return self.parser(body, FieldFilter(unknown_fields, expects_new=self.changes_often))


COMPLETIONS = Endpoint("completions", COMPLETION_PREFIX, parse_completion, has_media=False)
CHAT_COMPLETIONS = Endpoint("chat", CHAT_PREFIX, parse_chat)
RESPONSES = Endpoint("responses", RESPONSE_PREFIX, responses.parse_response, ResponseBuilder, changes_often=True)
ANTHROPIC = Endpoint(
    "messages",
    MESSAGE_PREFIX,
    anthropic.parse_message_request,
    lambda _completion, parsed, body: MessageBuilder(parsed, body),
    anthropic_error_response,
    (REQUEST_ID_HEADER, "request-id"),
    changes_often=True,
)
COUNT_TOKENS = replace(ANTHROPIC, parser=anthropic.parse_count_request)
