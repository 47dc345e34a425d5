"""What the SDK shares with the router and the CLI: metadata keys, and readable versions of gRPC's error messages."""

from __future__ import annotations

import re
from urllib.parse import unquote

ROUNDS_KEY = "paceline-rounds-per-message"
GATHER_KEY = "paceline-gather-rounds"
KEEP_ALIVE_KEY = "paceline-keep-alive"
IDEMPOTENCY_KEY = "paceline-idempotency-key"
RETRY_NUMBER_KEY = "paceline-retry-number"
MODEL_DIGEST_KEY = "paceline-model-digest"

_ADDRESS = r"(?:ipv4|ipv6|unix):(?P<address>\S+?): "  # The last address that gRPC tried.
_TEMPLATES: tuple[tuple[str, str], ...] = (
    (
        rf"failed to connect.*{_ADDRESS}.*(?:Failed parsing HTTP/2|http1)",
        "{address} speaks HTTP, not gRPC; use the gRPC port (9000 by default)",
    ),
    (rf"failed to connect.*{_ADDRESS}.*refused", "connection refused by {address}"),
    (rf"failed to connect.*{_ADDRESS}.*WRONG_VERSION_NUMBER", "{address} is unreachable: it does not use TLS"),
    (
        rf"failed to connect.*{_ADDRESS}.*CERTIFICATE_VERIFY_FAILED",
        "{address} is unreachable: its TLS certificate has expired or is signed by an unknown CA",
    ),
    (
        rf"failed to connect.*{_ADDRESS}.*(?:Hostname Verification|not in peer certificate)",
        "{address} is unreachable: its TLS certificate is for another name or role",
    ),
    (
        rf"failed to connect.*{_ADDRESS}.*Socket closed",
        "{address} is unreachable: it closed the connection, as a TLS port does to plaintext or a rejected certificate",
    ),
    (rf"failed to connect.*{_ADDRESS}", "{address} is unreachable"),
    (r"failed to connect", "the address is unreachable"),
    (r"(?:errors resolving|(?:DNS|name) resolution failed for) (?P<address>\S+?):? ", "{address}: host not found"),
    (r"Method not found!?$", "the server is not a Paceline router, or is too old for this call"),
    (r"Deadline Exceeded$", "timed out"),
    (
        r"(?:Received|Sent) message larger than max \((?P<size>\d+) vs\.? (?P<limit>\d+)\)",
        "the message of {size} bytes exceeds the limit of {limit} bytes",
    ),
    (r"Exception (?:calling application|iterating responses): (?P<error>.*)", "internal server error: {error}"),
    (r"Unexpected <class '(?P<kind>.*?)'>: (?P<error>.*)", "internal server error: {kind}: {error}"),
    (
        r"Socket closed|Connection reset|recvmsg|sendmsg|Broken pipe|keepalive|ping timeout|GOAWAY|.*RST_STREAM",
        "the connection was lost",
    ),
    (r"Stream removed|Channel closed|Cancelling all calls|end of stream", "the connection was lost"),
)
_COMPILED = tuple((re.compile(pattern, re.IGNORECASE | re.DOTALL), template) for pattern, template in _TEMPLATES)


def describe_grpc_error(details: str) -> str:
    """Reword an error message that comes from gRPC itself. Messages from a Paceline server are returned unchanged."""
    for pattern, template in _COMPILED:
        match = pattern.match(details)
        if match:
            return template.format(**{name: unquote(text) for name, text in match.groupdict().items()})
    return details
