"""Client configuration and gRPC channel options."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from paceline_client import _checks as checks
from paceline_client._errors import InvalidRequestError
from paceline_client._options import RequestOptions, baggage_metadata, check_timeout, check_traceparent
from paceline_client._proto.generation_pb2 import GenerateRequest
from paceline_client._resume import RequestState
from paceline_client._retry import RetryPolicy
from paceline_client.proxies import DIRECT, is_local_target
from paceline_client.transport import GATHER_KEY, KEEP_ALIVE_KEY, ROUNDS_KEY

DEFAULT_ADDRESS = "127.0.0.1:9000"
MODELS_TIMEOUT_S = 10.0
BATCHED_ROUNDS = ((ROUNDS_KEY, "16"),)  # For non-streaming requests.
WAITING_ROUNDS = ((GATHER_KEY, "true"),)  # For streams.

Metadata = tuple[tuple[str, str], ...]

# Target URIs are passed to gRPC, which validates them.
_URI = re.compile(r"(?:dns|ipv4|ipv6|unix|unix-abstract|xds):\S+")
_HOST_PORT = re.compile(r"(?:\[[0-9A-Fa-f:.%]+\]|[^\s:/\[\]]+):(\d{1,5})")
_API_KEY = re.compile(r"[!-~]+")
_URL_HINT = f"URLs are for the HTTP API; the SDK needs the gRPC port, such as {DEFAULT_ADDRESS}"

CHANNEL_OPTIONS: tuple[tuple[str, Any], ...] = (
    # gRPC's own retries would restart a request instead of resuming it.
    ("grpc.enable_retries", 0),
    # Started contains the whole tokenised prompt.
    ("grpc.max_receive_message_length", 64 * 1024 * 1024),
    # Detect an unresponsive host within 70 s. Servers and ingresses with gRPC's defaults reject more frequent pings.
    ("grpc.keepalive_time_ms", 60_000),
    ("grpc.client_idle_timeout_ms", 300_000),  # Shorter than the server's idle timeout.
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
    # Keep gRPC's reconnect backoff short, because retries fail during it even if the server is back. The "min" option
    # is the connect timeout, which leaves time to try another address when one drops packets.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.min_reconnect_backoff_ms", 5_000),
)


def channel_options(address: str) -> tuple[tuple[str, Any], ...]:
    """Return the channel options for an address. One on this machine bypasses any proxy set in the environment."""
    return (*CHANNEL_OPTIONS, DIRECT) if is_local_target(address) else CHANNEL_OPTIONS


@dataclass(frozen=True, slots=True)
class Config:
    """The validated settings of a client."""

    addresses: tuple[str, ...]
    api_key: str
    timeout_s: float | None
    retry: RetryPolicy

    @classmethod
    def load(
        cls,
        address: str | Sequence[str] | None,
        api_key: str | None,
        timeout: float | None,
        retry: RetryPolicy,
        environ: Mapping[str, str] = os.environ,
    ) -> Config:
        """Validate the arguments, falling back to PACELINE_ADDRESS and PACELINE_API_KEY."""
        field = "address"
        if address is None:
            address = environ.get("PACELINE_ADDRESS", DEFAULT_ADDRESS)
            field = "PACELINE_ADDRESS"
        key_field = "api_key"
        if api_key is None:
            api_key = environ.get("PACELINE_API_KEY")
            key_field = "PACELINE_API_KEY"
        if api_key is not None and not _API_KEY.fullmatch(api_key):
            # Never put the key in a message, which may be logged.
            raise InvalidRequestError(
                f"{key_field}: expected printable ASCII without spaces, got an invalid key of length {len(api_key)}; "
                "leave it unset to send none"
            )
        timeout_s = None if timeout is None else check_timeout(timeout)
        return cls(_parse_addresses(field, address), api_key or "", timeout_s, retry)

    def metadata(self, traceparent: str = "") -> Metadata:
        pairs: Metadata = ()
        if self.api_key:
            pairs += (("authorization", f"Bearer {self.api_key}"),)
        if traceparent:
            pairs += (("traceparent", traceparent),)
        return pairs

    def prepare_request(
        self, request: GenerateRequest, options: RequestOptions, now: float, random: Callable[[], float]
    ) -> tuple[RequestState, Metadata]:
        """Return a request's initial state and its gRPC metadata."""
        timeout = options.get("timeout")
        timeout_s = self.timeout_s if timeout is None else check_timeout(timeout)
        state = RequestState(request, policy=self.retry, timeout_s=timeout_s, now=now, random=random)
        metadata = self.metadata(check_traceparent(options.get("traceparent", ""))) + baggage_metadata(options)
        return state, (*metadata, (KEEP_ALIVE_KEY, "true"))


def _parse_addresses(field: str, value: str | Sequence[str]) -> tuple[str, ...]:
    parts = [part.strip() for part in value.split(",")] if isinstance(value, str) else list(value)
    if not parts:
        raise checks.invalid(field, expected="at least one host:port", got=value)
    for part in parts:
        if not isinstance(part, str) or not _is_valid_address(part):
            hint = _URL_HINT if str(part).startswith(("http://", "https://")) else f"such as {DEFAULT_ADDRESS}"
            expected = "host:port, several separated by commas"
            raise checks.invalid(field, expected=expected, got=part, hint=hint)
    return tuple(parts)


def _is_valid_address(address: str) -> bool:
    if _URI.fullmatch(address):
        return True
    host_port = _HOST_PORT.fullmatch(address)
    return host_port is not None and 0 < int(host_port[1]) < 65536
