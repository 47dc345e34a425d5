"""Parses HTTP headers and gRPC metadata for both frontends: the API key, trace context and baggage."""

import re
from collections.abc import Iterable, Mapping
from urllib.parse import unquote

from paceline.common.types.errors import Unauthenticated
from paceline.common.types.messages import NO_TRACE, Trace

REQUEST_ID_HEADER = "x-request-id"
_TRACEPARENT = re.compile(r"(?!ff)[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}(-.*)?")
_MAX_TRACESTATE_CHARS = 512
_MAX_BAGGAGE_MEMBERS = 64
_BAGGAGE_MEMBER = re.compile(r" *([\w.-]{1,128}) *= *([^\s;]{1,256}) *(;.*)?", re.ASCII)


def merge_headers(pairs: Iterable[tuple[str, str | bytes]]) -> dict[str, str]:
    """Join repeated headers with commas (RFC 9110), so that both protocols reject two API keys rather than pick one.

    A gateway may repeat a header that the client sent, so equal values count once.
    """
    headers: dict[str, str] = {}
    for name, value in pairs:
        if isinstance(value, str):  # binary metadata is unused
            first = headers.setdefault(name, value.strip())
            if first != value.strip():
                headers[name] = f"{first}, {value.strip()}"
    return headers


def bearer_key(headers: Mapping[str, str]) -> str:
    """Return the API key, or "" if there is no header. Raises Unauthenticated for a malformed or repeated one."""
    header = headers.get("authorization", "")
    if not header:
        return ""
    scheme, *key = header.split()
    if scheme.lower() != "bearer" or len(key) != 1:
        raise Unauthenticated("there must be one authorization header, and it must read 'Bearer KEY'")
    return key[0]


def vendor_key(headers: Mapping[str, str]) -> str:
    """Return the API key in Anthropic's or Azure's header, if any. A repeated one is no known key."""
    return headers.get("x-api-key") or headers.get("api-key", "")


def parse_trace_context(headers: Mapping[str, str]) -> Trace:
    """Return the W3C trace context. A malformed one is ignored, as the standard requires."""
    parent = headers.get("traceparent", "").strip()
    if not _TRACEPARENT.fullmatch(parent):
        return NO_TRACE
    state = headers.get("tracestate", "").strip()
    return Trace(parent, state if len(state) <= _MAX_TRACESTATE_CHARS else "")


def parse_baggage(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the W3C baggage without properties. Malformed, oversized and surplus members are ignored."""
    members = headers.get("baggage", "").split(",", _MAX_BAGGAGE_MEMBERS)[:_MAX_BAGGAGE_MEMBERS]
    return {match[1]: unquote(match[2]) for match in map(_BAGGAGE_MEMBER.fullmatch, members) if match}
