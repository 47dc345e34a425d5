"""Maps Paceline errors to and from gRPC and HTTP statuses. Any other exception is a bug and maps to INTERNAL."""

import re
from typing import NamedTuple

import grpc

from paceline.common.types import errors

RETRY_AFTER_KEY = "paceline-retry-after-ms"
_RETRY_AFTER = re.compile(r"(.*); retry after ([0-9.]+(?:e[+-]?[0-9]+)?) s", re.DOTALL)
_FIELD = re.compile(r"([a-z_][\w.-]*): (.+)", re.DOTALL)


class Status(NamedTuple):
    code: grpc.StatusCode
    http: int
    kind: str  # the `type` of an OpenAI-style error body


_INTERNAL = Status(grpc.StatusCode.INTERNAL, 500, "server_error")
_STATUS: tuple[tuple[type[Exception], Status], ...] = (
    (errors.InvalidRequest, Status(grpc.StatusCode.INVALID_ARGUMENT, 400, "invalid_request_error")),
    (errors.Unauthenticated, Status(grpc.StatusCode.UNAUTHENTICATED, 401, "invalid_request_error")),
    (errors.NotFound, Status(grpc.StatusCode.NOT_FOUND, 404, "invalid_request_error")),
    (errors.StaleLease, Status(grpc.StatusCode.FAILED_PRECONDITION, 409, "invalid_request_error")),
    (errors.Conflict, Status(grpc.StatusCode.ALREADY_EXISTS, 409, "invalid_request_error")),
    (errors.Overloaded, Status(grpc.StatusCode.RESOURCE_EXHAUSTED, 429, "rate_limit_error")),
    (errors.DeadlineExceeded, Status(grpc.StatusCode.DEADLINE_EXCEEDED, 504, "server_error")),
    (errors.Unavailable, Status(grpc.StatusCode.UNAVAILABLE, 503, "server_error")),
)


def status_of(error: Exception) -> Status:
    return next((status for kind, status in _STATUS if isinstance(error, kind)), _INTERNAL)


def error_from(code: grpc.StatusCode, details: str) -> errors.PacelineError:
    """Rebuild the error behind a gRPC status, with the same text. Unknown codes become Unavailable."""
    if code is grpc.StatusCode.INVALID_ARGUMENT:
        return _invalid(details)
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED:
        match = _RETRY_AFTER.fullmatch(details)
        message, seconds = match.groups() if match else (details, "1")  # gRPC's own limits give no delay
        return errors.Overloaded(message, retry_after_s=float(seconds))
    for kind, status in _STATUS:
        if status.code is code:
            return kind(details)  # type: ignore[return-value]
    return errors.Unavailable(f"{code.name}: {details}")


def _invalid(details: str) -> errors.InvalidRequest:
    """Recover the field, which HTTP clients receive as ``param``."""
    named = _FIELD.fullmatch(details)
    if named and not named[2].startswith("expected "):
        return errors.InvalidRequest(named[1], problem=errors.Preformatted(named[2]))
    field, found, rest = details.partition(": expected ")
    expected, found_got, got = rest.partition(", got ")
    if found and found_got:
        return errors.InvalidRequest(field, expected=expected, got=errors.Preformatted(got))
    return errors.InvalidRequest("request", problem=errors.Preformatted(details) or "it was refused without a reason")
