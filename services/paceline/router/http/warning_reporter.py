"""Completes a request's warnings once its model is known, and reports them to the operator."""

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.types.errors import QUOTED_ITEMS, NotFound, quoted
from paceline.common.types.requests import Started
from paceline.router.backend import Backend
from paceline.router.chat.turn import ineffective_options
from paceline.router.http.requests import ParsedRequest
from paceline.router.request_warnings import WarningCode

log = logging.getLogger(__name__)

CountWarning = Callable[[str, WarningCode], None]  # takes the name of the API first


class WarningReporter:
    def __init__(self, backend: Backend, count: CountWarning | None) -> None:
        self._backend = backend
        self._count = count or (lambda _api, _code: None)
        self._log = RateLimitedLogger(log)

    def report(self, api: str, parsed: ParsedRequest, started: Started) -> None:
        """Call this once per request, with its first ``Started``."""
        requested, granted = parsed.requested_max_tokens, started.sampling.max_tokens
        if requested is not None and granted < requested:
            message = f"Lowered to {granted}, the most that the context and this server's limits allow."
            parsed.warnings.add("clamped", parsed.client_field("max_tokens"), message)
        parsed.warnings.add_omitted(started.omitted_images)
        for option in self._ineffective_options(parsed, started.model):
            message = "This model does not reason. If it does, set router.reasoning_parser."
            parsed.warnings.add("ignored_option", parsed.client_field(option), message)
        for code in parsed.warnings.codes:
            self._count(api, code)
        if unknown := parsed.warnings.params("unknown_field"):
            self._log("ignoring unknown request fields: %s", quoted(unknown[:QUOTED_ITEMS]))

    def _ineffective_options(self, parsed: ParsedRequest, model: str) -> list[str]:
        chat = parsed.chat
        if chat is not None and parsed.has_default_effort:
            chat = replace(chat, reasoning_effort=None)
        if chat is not None and (chat.reasoning_effort or chat.thinking_token_budget):
            with suppress(NotFound):  # its last verifier has just left
                return ineffective_options(chat, self._backend.chat_format(model))
        return []
