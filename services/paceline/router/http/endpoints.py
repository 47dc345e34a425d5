"""The generation endpoints. They differ only in how they read a body and present the output and errors."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple, Protocol

from paceline.common.config.router import UnknownFields
from paceline.common.runtime.http.errors import error_response
from paceline.common.types.response_ids import CHAT_PREFIX, COMPLETION_PREFIX, MESSAGE_PREFIX
from paceline.router.headers import REQUEST_ID_HEADER
from paceline.router.http.anthropic import request as anthropic
from paceline.router.http.anthropic.builder import MessageBuilder, anthropic_error_response
from paceline.router.http.completions import CompletionBuilder
from paceline.router.http.requests import ParsedRequest, parse_chat, parse_completion
from paceline.router.http.stream import ErrorResponse, OutputBuilder
from paceline.router.http.unknown_fields import FieldFilter
from paceline.router.tenants.auth import Caller

MakeBuilder = Callable[[CompletionBuilder, ParsedRequest, Mapping[str, Any]], OutputBuilder]  # takes the body last


class ReadBody(Protocol):
    """``BodyReader.read`` for one request."""

    def __call__[T](self, parse: Callable[[dict[str, Any]], T], /) -> AbstractAsyncContextManager[T]: ...


class Output(NamedTuple):
    builder: OutputBuilder
    store: Callable[[], Awaitable[None]] | None = None  # see ``GenerationResponse``


MakeOutput = Callable[[CompletionBuilder, ParsedRequest], Output]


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
    echoes_request: bool = False  # its responses repeat fields of the body

    def parse(self, body: Mapping[str, Any], unknown_fields: UnknownFields) -> ParsedRequest:
        return self.parser(body, self._field_filter(unknown_fields))

    async def read(
        self, read_body: ReadBody, caller: Caller, unknown_fields: UnknownFields
    ) -> tuple[ParsedRequest, MakeOutput]:
        async with read_body(lambda body: (body, self.parse(body, unknown_fields))) as (body, parsed):
            return parsed, partial(self._output, body)

    def _output(self, body: Mapping[str, Any], chat: CompletionBuilder, parsed: ParsedRequest) -> Output:
        return Output(self.builder(chat, parsed, body))

    def _field_filter(self, unknown_fields: UnknownFields) -> FieldFilter:
        return FieldFilter(unknown_fields, expects_new=self.changes_often)


COMPLETIONS = Endpoint("completions", COMPLETION_PREFIX, parse_completion, has_media=False)
CHAT_COMPLETIONS = Endpoint("chat", CHAT_PREFIX, parse_chat)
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
