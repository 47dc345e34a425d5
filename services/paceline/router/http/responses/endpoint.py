"""The endpoint of the Responses API, which also recalls and stores conversations."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from paceline.common.config.router import UnknownFields
from paceline.common.runtime.threads.offload import offload
from paceline.common.types.response_ids import RESPONSE_PREFIX
from paceline.router.http.completions import CompletionBuilder
from paceline.router.http.endpoints import Endpoint, MakeOutput, Output, ReadBody
from paceline.router.http.requests import ParsedRequest
from paceline.router.http.responses.builder import ResponseBuilder
from paceline.router.http.responses.conversations import Conversations, Recalled, has_references
from paceline.router.http.responses.request import parse_response
from paceline.router.tenants.auth import Caller


@dataclass(frozen=True, kw_only=True)
class ResponsesEndpoint(Endpoint):
    conversations: Conversations

    async def read(
        self, read_body: ReadBody, caller: Caller, unknown_fields: UnknownFields
    ) -> tuple[ParsedRequest, MakeOutput]:
        async with self.recall_and_parse(read_body, caller, unknown_fields) as (recalled, parsed):
            if not await self.conversations.admit(caller, recalled):
                return parsed, partial(self._output, recalled.body)
        return parsed, partial(self._stored_output, caller, recalled)

    @asynccontextmanager
    async def recall_and_parse(
        self, read_body: ReadBody, caller: Caller, unknown_fields: UnknownFields
    ) -> AsyncIterator[tuple[Recalled, ParsedRequest]]:
        """Holds the body's memory reservation until exit, which bounds the memory of requests that wait for Redis."""

        def parse_if_complete(body: Mapping[str, Any]) -> tuple[Mapping[str, Any], ParsedRequest | None]:
            return body, None if has_references(body) else self.parse(body, unknown_fields)

        async with read_body(parse_if_complete) as (body, complete):
            if complete is not None:
                yield Recalled(body), complete
                return
            recalled = await self.conversations.recall(caller, body)
            parse = partial(parse_response, recalled.body, self._field_filter(unknown_fields), recalled.history)
            yield recalled, await offload(caller.tenant, parse)

    def _stored_output(
        self, caller: Caller, recalled: Recalled, chat: CompletionBuilder, parsed: ParsedRequest
    ) -> Output:
        keep = partial(self.conversations.keep, caller, recalled, warnings=parsed.warnings)
        builder = ResponseBuilder(chat, parsed, recalled.body, keep)
        return Output(builder, builder.store)


def responses_endpoint(conversations: Conversations) -> ResponsesEndpoint:
    return ResponsesEndpoint(
        "responses",
        RESPONSE_PREFIX,
        parse_response,
        ResponseBuilder,
        changes_often=True,
        echoes_request=True,
        conversations=conversations,
    )
