"""What both ingresses go by: who may speak in a chat, and what a call carries beside its message (gRPC metadata or HTTP
headers): a key, a request id, a trace."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from urllib.parse import unquote

from paceline.types.errors import InvalidRequest, Unauthenticated, Unsupported
from paceline.types.messages import NO_TRACE, Trace

REQUEST_ID_HEADER = "x-request-id"
_ROLES = {"system": "system", "developer": "system", "user": "user", "assistant": "assistant"}
_ID = re.compile(r"[A-Za-z0-9._:-]{1,128}")
_TRACEPARENT = re.compile(r"(?!ff)[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}(-.*)?")
_TRACESTATE_CHARS = 512
_MEMBERS, _MEMBER = 64, re.compile(r" *([\w.-]{1,128}) *= *([^\s;]{1,256}) *(;.*)?", re.ASCII)


def headers_of(pairs: Iterable[tuple[str, str | bytes]]) -> dict[str, str]:
    """Headers or metadata by name. One that came several times is the list of its values, as RFC 9110 has it: so two
    keys are no key, over both protocols, rather than the first here and the last there."""
    headers: dict[str, str] = {}
    for name, value in pairs:
        if isinstance(value, str):  # binary metadata is nobody's here
            headers[name] = f"{headers[name]}, {value.strip()}" if name in headers else value.strip()
    return headers


def bearer_key(headers: Mapping[str, str]) -> str:
    """The API key of an ``authorization: Bearer KEY`` header; empty without one.

    Raises:
        Unauthenticated: the header is of another form, or came more than once.
    """
    header = headers.get("authorization", "")
    if not header:
        return ""
    scheme, *key = header.split()
    if scheme.lower() != "bearer" or len(key) != 1:
        raise Unauthenticated("there must be one authorization header, and it must read 'Bearer KEY'")
    return key[0]


def trace_of(headers: Mapping[str, str]) -> Trace:
    """The caller's W3C trace context. One that is malformed counts as none, as the standard demands."""
    parent = headers.get("traceparent", "").strip()
    if not _TRACEPARENT.fullmatch(parent):
        return NO_TRACE
    state = headers.get("tracestate", "").strip()
    return Trace(parent, state if len(state) <= _TRACESTATE_CHARS else "")


def baggage_of(headers: Mapping[str, str]) -> dict[str, str]:
    """The caller's W3C baggage, without properties. Members that are malformed, too long or too many count as none."""
    members = map(_MEMBER.fullmatch, headers.get("baggage", "").split(",", _MEMBERS)[:_MEMBERS])
    return {each[1]: unquote(each[2]) for each in members if each}


def role_of(role: str, field: str) -> str:
    """The role of a chat's message, as templates know it.

    Raises:
        InvalidRequest: nobody has it. Unsupported: tools have it.
    """
    if role in {"tool", "function"}:
        raise Unsupported(field, got=role)
    if role not in _ROLES:
        raise InvalidRequest(field, expected="one of " + ", ".join(_ROLES), got=role)
    return _ROLES[role]


def checked_id(value: str, field: str) -> str:
    """A caller's id of a request or session, fit for a header, a log line and a file name; empty leaves it to the
    router."""
    if value and not _ID.fullmatch(value):
        raise InvalidRequest(field, expected="at most 128 of A-Z a-z 0-9 . _ : -", got=value)
    return value
