"""Authentication within a cluster, by mutual TLS, a shared token, or both if both are configured.

This module creates the channels to workers and the interceptors that guard them.

A certificate's role is a DNS name in it, ``ROLE.DOMAIN``; certificates name no addresses, because those change. A
caller checks that the worker has the expected role, and the worker authorises methods by ``CALLERS``. A token has no
roles, and without TLS it is sent in plain text.
"""

import asyncio
import hmac
import os
import re
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, cast

import grpc

from paceline.common.config.common import ClusterTls, ServiceConfig
from paceline.common.runtime.machine.ports import host_of, is_loopback
from paceline.common.runtime.rpc.calls import (
    HEALTH_CHECK,
    AuthInterceptor,
    Context,
    Continuation,
    Handler,
    Metadata,
    abort,
)
from paceline.common.runtime.rpc.certificates import Certificates
from paceline.common.runtime.rpc.server import CHANNEL_OPTIONS
from paceline.common.types.errors import Described, InvalidRequest, Unauthenticated, quoted, reason_of
from paceline.common.types.workers import Side

VARIABLE = "PACELINE_CLUSTER_TOKEN"
FIELD = "cluster_token_file"
TOKEN_KEY = "paceline-cluster-token"  # noqa: S105  # a metadata key
NO_TLS = ClusterTls()
_TOKEN = re.compile(r"[!-~]{16,512}")  # valid in a header

OWN = "own"  # the worker's own role: a hook in its pod has no other certificate
CALLERS: Mapping[str, tuple[str, ...]] = {
    "Open": ("router",),
    "Release": ("router",),
    "Rounds": ("router",),
    "FetchTokenizer": ("router",),
    "Describe": ("router", "admin"),
    "Features": ("verifier",),
    "Drain": ("admin", OWN),
}
"""Allowed roles by method. All other methods, including reflection, require ``admin``."""

Connect = Callable[[str], AbstractAsyncContextManager[grpc.aio.Channel]]
"""Makes a channel to the worker at an address."""


class Trust:
    """A cluster's credentials. Without any, only loopback addresses are allowed.

    Args:
        insecure: Allow other addresses without credentials.

    Raises:
        InvalidRequest: The token is malformed or the certificates are unusable.
    """

    def __init__(self, token: str = "", tls: ClusterTls = NO_TLS, *, insecure: bool = False) -> None:
        self._token = token and _validate_token(token, FIELD)
        self._domain = tls.domain
        self._insecure = insecure
        self.certificates = Certificates.of(tls, "tls")
        if self.certificates is not None and not tls.ca_file:
            raise InvalidRequest("tls.ca_file", expected="the authority of the cluster's certificates", got=None)

    @classmethod
    def load(cls, path: str, tls: ClusterTls = NO_TLS, *, insecure: bool = False) -> Trust:
        """Read the token from a file, falling back to the environment. Raises as ``read_token`` does."""
        return cls(read_token(path, FIELD) or os.environ.get(VARIABLE, "").strip(), tls, insecure=insecure)

    @classmethod
    def of(cls, config: ServiceConfig) -> Trust:
        """Load a service's configured credentials."""
        return cls.load(config.cluster_token_file, config.tls, insecure=config.insecure)

    def require(self, field: str, host: str) -> None:
        """Raise InvalidRequest if a host to bind or call is not loopback and there are no credentials."""
        if not (self._token or self.certificates or self._insecure or is_loopback(host)):
            problem = f"a cluster token is required, because {field} is not on loopback ({host})"
            hint = f"set {FIELD} or {VARIABLE}, configure tls, or pass --insecure to disable authentication"
            raise InvalidRequest(FIELD, problem=problem, hint=hint)

    def name_of(self, side: Side) -> str:
        """Return the DNS name that a worker's certificate must have."""
        return f"{side.value}.{self._domain}"

    @asynccontextmanager
    async def channel(self, address: str, side: Side = Side.VERIFIER) -> AsyncIterator[grpc.aio.Channel]:
        """Open an authenticated channel to a worker with the given role. Raises as ``require`` does."""
        self.require("a worker", host_of(address))
        if self.certificates is None:
            channel = grpc.aio.insecure_channel(address, options=CHANNEL_OPTIONS)
        else:
            options = [*CHANNEL_OPTIONS, ("grpc.ssl_target_name_override", self.name_of(side))]
            channel = grpc.aio.secure_channel(address, await asyncio.to_thread(self.certificates.channel), options)
        async with channel:
            yield (
                cast(grpc.aio.Channel, _MetadataChannel(channel, ((TOKEN_KEY, self._token),)))
                if self._token
                else channel
            )

    def gate(self, side: Side = Side.VERIFIER) -> list[grpc.aio.ServerInterceptor]:
        """Return a worker's server interceptors, which limit unauthenticated callers to health checks."""
        gates: list[grpc.aio.ServerInterceptor] = [AuthInterceptor(self._check)] if self._token else []
        return gates if self.certificates is None else [*gates, _RoleInterceptor(side, self._domain)]

    def signature(self, data: bytes) -> bytes:
        """Return the hex HMAC of the data under the cluster token. Without a token, anyone can compute it."""
        return hmac.new(self._token.encode(), data, "sha256").hexdigest().encode()

    def _check(self, metadata: Metadata) -> None:
        self.check(dict(metadata).get(TOKEN_KEY, ""))

    def check(self, token: str | bytes) -> None:
        """Raise Unauthenticated unless this is the cluster token. Always raises if none is configured."""
        if not is_token(token, self._token):
            raise Unauthenticated(f"missing or invalid cluster token; see {FIELD}")


def is_token(given: str | bytes, token: str) -> bool:
    """Compare tokens in constant time. An empty token never matches."""
    return bool(token) and hmac.compare_digest(given.encode() if isinstance(given, str) else given, token.encode())


def read_token(path: str, field: str) -> str:
    """Read a token file; return an empty string if there is no path.

    Raises:
        InvalidRequest: The file is unreadable, is accessible to other users, or holds no valid token.
    """
    if not path:
        return ""
    try:
        with Path(path).open(encoding="utf-8") as file:
            mode = os.fstat(file.fileno()).st_mode
            token = file.read().strip()
    except (OSError, UnicodeDecodeError) as error:
        raise InvalidRequest(field, expected="a readable file", got=path, hint=reason_of(error)) from error
    if mode & 0o007:
        expected = "a file that only its owner and group can read"
        hint = f"run chmod 600 {path}"
        raise InvalidRequest(field, expected=expected, got=Described(f"mode {mode & 0o777:03o}"), hint=hint)
    if not token:
        raise InvalidRequest(field, problem=f"{quoted(path)} is empty", hint="write the token to it")
    return _validate_token(token, field)


def metrics_token(config: ServiceConfig) -> str:
    """Return the token that grants access to metrics only; empty if none is configured."""
    return read_token(config.metrics_token_file, "metrics_token_file")


def _validate_token(token: str, field: str) -> str:
    if not _TOKEN.fullmatch(token):
        expected = "a token of 16 to 512 printable characters without spaces"
        raise InvalidRequest(field, expected=expected, got=Described(f"{len(token)} characters"))
    return token


OPEN = Trust()


class _RoleInterceptor(grpc.aio.ServerInterceptor):
    """Authorises calls by certificate role. Must precede ``CallLimiter``, so that rejected calls take no slot."""

    def __init__(self, own: Side, domain: str) -> None:
        self._own = own.value
        self._domain = domain

    async def intercept_service(self, continuation: Continuation, details: grpc.HandlerCallDetails) -> Handler | None:
        """Wrap the handler, because only a handler can see the caller's identity."""
        handler: Any = await continuation(details)
        if handler is None or details.method == HEALTH_CHECK:
            return cast("Handler | None", handler)
        method = str(details.method).rpartition("/")[2]
        names = [f"{self._own if role == OWN else role}.{self._domain}" for role in CALLERS.get(method, ("admin",))]
        kind = "stream_stream" if handler.response_streaming else "stream_unary"

        async def guarded(requests: object, context: Context) -> Any:
            peer_names = context.auth_context().get("x509_subject_alternative_name", ())
            if not any(name.encode() in peer_names for name in names):
                roles = " or ".join(names)
                await abort(context, Unauthenticated(f"{method}: expected a certificate of {roles} (mutual TLS)"))
            return await getattr(handler, kind)(requests, context)

        return cast(Handler, handler._replace(**{kind: guarded}))


class _MetadataChannel:
    """Adds metadata to a channel's calls. An interceptor would add overhead to every message of a stream."""

    def __init__(self, channel: grpc.aio.Channel, metadata: tuple[tuple[str, str], ...]) -> None:
        self._channel = channel
        self._metadata = metadata

    def __getattr__(self, kind: str) -> Callable[..., Any]:
        """Wrap ``unary_unary`` and the other factories from which a stub builds its methods."""
        make = getattr(self._channel, kind)
        return lambda *arguments, **options: partial(make(*arguments, **options), metadata=self._metadata)
