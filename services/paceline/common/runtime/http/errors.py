"""Errors as OpenAI's clients expect them: ``{"error": {"message", "type", "param", "code"}}``."""

import json
import logging
import math
from collections.abc import Mapping
from typing import Any

from starlette.responses import Response

from paceline.common.runtime.rpc.calls import MAX_DETAILS_CHARS
from paceline.common.runtime.rpc.status import status_of
from paceline.common.types import errors

log = logging.getLogger(__name__)

BUDGET_RESET_HEADER = "x-paceline-budget-reset"
_CODES: tuple[tuple[type[Exception], str], ...] = (
    (errors.Unsupported, "unsupported_parameter"),
    (errors.InvalidRequest, "invalid_value"),
    (errors.Unauthenticated, "invalid_api_key"),
    (errors.NotFound, "model_not_found"),
    (errors.StaleLease, "stale_lease"),
    (errors.Conflict, "conflict"),
    (errors.BudgetExceeded, "insufficient_quota"),
    (errors.Overloaded, "rate_limit_exceeded"),
    (errors.DeadlineExceeded, "timeout"),
    (errors.Unavailable, "service_unavailable"),
)
_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, check_circular=False, separators=(",", ":"))


class BodyTooLarge(errors.InvalidRequest):
    """The request body exceeds the size limit."""


def dump(value: object) -> bytes:
    """JSON on the wire. A lone surrogate (only ever echoed from a caller) becomes its escape, which is legal JSON."""
    return _ENCODER.encode(value).encode("utf-8", "backslashreplace")


class Json(Response):
    media_type = "application/json"

    def render(self, content: Any) -> bytes:
        return dump(content)


def error_body(error: Exception) -> dict[str, Any]:
    """Build an error body. Unexpected errors are logged, and their details are not sent."""
    known = isinstance(error, errors.PacelineError)
    if not known:
        log.error("internal error: %r", error, exc_info=error)
    code = next((code for kind, code in _CODES if isinstance(error, kind)), "internal_error")
    message = str(error)[:MAX_DETAILS_CHARS] if known else "internal error; the service's log has the details"
    param = None
    if isinstance(error, errors.InvalidRequest):
        param = error.field
    if isinstance(error, errors.InvalidRequest | errors.Conflict):
        code = error.code or code
    return {"error": {"message": message, "type": status_of(error).kind, "param": param, "code": code}}


def http_status(error: Exception) -> int:
    return 413 if isinstance(error, BodyTooLarge) else status_of(error).http


def error_headers(error: Exception) -> dict[str, str]:
    """Return the retry and authentication headers that apply."""
    headers = {}
    if isinstance(error, errors.PacelineError) and error.retry_after_s is not None:
        headers["retry-after"] = str(math.ceil(error.retry_after_s))  # whole seconds, says RFC 9110
        headers["retry-after-ms"] = str(math.ceil(error.retry_after_s * 1000))  # read by OpenAI's clients
    if isinstance(error, errors.BudgetExceeded):
        headers[BUDGET_RESET_HEADER] = error.reset_time
        headers["x-should-retry"] = "false"  # OpenAI's and Anthropic's clients otherwise retry a 429 within seconds
    if isinstance(error, errors.Conflict) and error.retry_after_s is None:
        headers["x-should-retry"] = "false"  # they also retry a 409
    if isinstance(error, errors.Unauthenticated):
        headers["www-authenticate"] = "Bearer"
    return headers


def error_response(error: Exception, headers: Mapping[str, str] | None = None) -> Response:
    return Json(error_body(error), status_code=http_status(error), headers=dict(headers or {}) | error_headers(error))
