"""Who belongs to a cluster: whoever has a certificate of its authority, or knows its token; both, if both are set.

Routers reach workers, and verifiers draft workers, over channels made here, and here workers tell them from strangers.

A certificate's **role** is a DNS name in it, ``ROLE.DOMAIN``: addresses come and go, and no certificate names them.
Whoever calls a worker holds it to the role it expects, and a worker lets each role call what ``CALLERS`` says. A token
has no roles, and without certificates it crosses the network in plain text.
"""

from __future__ import annotations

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

from paceline.nouns.errors import InvalidRequest, Unauthenticated
from paceline.nouns.workers import Side
from paceline.runtime.calls import HEALTH_CHECK, Context, Continuation, Gate, Handler, Metadata, abort
from paceline.runtime.certificates import Certificates
from paceline.runtime.config import ClusterTls, Service
from paceline.runtime.ports import host_of, is_loopback
from paceline.runtime.server import CHANNEL_OPTIONS

VARIABLE = "PACELINE_CLUSTER_TOKEN"
FIELD = "cluster_token_file"
TOKEN_KEY = "paceline-cluster-token"  # noqa: S105  # of the metadata
NO_TLS = ClusterTls()
_TOKEN = re.compile(r"[!-~]{16,512}")  # what fits in a header

OWN = "own"  # the worker's: a hook in its pod has no other certificate
CALLERS: Mapping[str, tuple[str, ...]] = {
    "Open": ("router",),
    "Release": ("router",),
    "Rounds": ("router",),
    "FetchTokenizer": ("router",),
    "Describe": ("router", "admin"),
    "Features": ("verifier",),
    "Drain": ("admin", OWN),
}
"""Roles by method. All others, reflection among them, are for ``admin``."""

Connect = Callable[[str], AbstractAsyncContextManager[grpc.aio.Channel]]
"""Makes a channel to the worker at an address."""


class Trust:
    """What the processes of a cluster know each other by. With nothing, they are those of one machine.

    Args:
        insecure: others may be called, and call, with nothing all the same.

    Raises:
        InvalidRequest: the token can't be one, or the certificates can't be used.
    """

    def __init__(self, token: str = "", tls: ClusterTls = NO_TLS, *, insecure: bool = False) -> None:
        self._token, self._domain, self._insecure = token and _checked(token, FIELD), tls.domain, insecure
        self.certificates = Certificates.of(tls, "tls")
        if self.certificates is not None and not tls.ca_file:
            raise InvalidRequest("tls.ca_file", expected="the authority of the cluster's certificates", got="")

    @classmethod
    def load(cls, path: str, tls: ClusterTls = NO_TLS, *, insecure: bool = False) -> Trust:
        """With the token in a file, or else in the environment. Raises InvalidRequest, see ``read_token``."""
        return cls(read_token(path, FIELD) or os.environ.get(VARIABLE, "").strip(), tls, insecure=insecure)

    @classmethod
    def of(cls, config: Service) -> Trust:
        """As a service is configured."""
        return cls.load(config.cluster_token_file, config.tls, insecure=config.insecure)

    def require(self, field: str, host: str) -> None:
        """Raise InvalidRequest if nothing tells strangers, and a host, to listen on or to call, is not on loopback."""
        if not (self._token or self.certificates or self._insecure or is_loopback(host)):
            expected = f"a file with the cluster's token, as {field} is not on loopback"
            hint = f"{field}={host}; {VARIABLE} can hold it, too; or set tls; --insecure does without"
            raise InvalidRequest(FIELD, expected=expected, got="", hint=hint)

    @asynccontextmanager
    async def channel(self, address: str, side: Side = Side.VERIFIER) -> AsyncIterator[grpc.aio.Channel]:
        """A channel to a worker that must be of this side; its calls bring the token. Raises what ``require`` does."""
        self.require("a worker", host_of(address))
        if self.certificates is None:
            channel = grpc.aio.insecure_channel(address, options=CHANNEL_OPTIONS)
        else:
            options = [*CHANNEL_OPTIONS, ("grpc.ssl_target_name_override", f"{side.value}.{self._domain}")]
            channel = grpc.aio.secure_channel(address, await asyncio.to_thread(self.certificates.channel), options)
        async with channel:
            yield cast(grpc.aio.Channel, _Signing(channel, ((TOKEN_KEY, self._token),))) if self._token else channel

    def gate(self, side: Side = Side.VERIFIER) -> list[grpc.aio.ServerInterceptor]:
        """What the server of a worker of this side is made with: strangers get no further than a health check."""
        gates: list[grpc.aio.ServerInterceptor] = [Gate(self._check)] if self._token else []
        return gates if self.certificates is None else [*gates, _Roles(side, self._domain)]

    def signature(self, data: bytes) -> bytes:
        """That only who has the token can make, in hexadecimal digits; anybody, where there is none."""
        return hmac.new(self._token.encode(), data, "sha256").hexdigest().encode()

    def _check(self, metadata: Metadata) -> None:
        self.check(dict(metadata).get(TOKEN_KEY, ""))

    def check(self, token: str | bytes) -> None:
        """Raise Unauthenticated unless this is the cluster's token. Where there is none, nobody has it."""
        if not is_token(token, self._token):
            raise Unauthenticated(f"a worker takes calls of its own cluster only; see {FIELD}")


def is_token(given: str | bytes, token: str) -> bool:
    """Whether somebody has a token, in a time that tells nothing of it. An empty one nobody has."""
    return bool(token) and hmac.compare_digest(given.encode() if isinstance(given, str) else given, token.encode())


def read_token(path: str, field: str) -> str:
    """The token in a file; empty without a path.

    Raises:
        InvalidRequest: naming the field: the file can't be read, or by others too; or it holds no token.
    """
    if not path:
        return ""
    try:
        with Path(path).open(encoding="utf-8") as file:
            mode = os.fstat(file.fileno()).st_mode
            token = file.read().strip()
    except (OSError, UnicodeDecodeError) as error:
        raise InvalidRequest(field, expected="a readable file", got=path, hint=str(error)) from error
    if mode & 0o007:
        expected = "a file that only its owner and group can read"
        raise InvalidRequest(field, expected=expected, got=f"mode {mode & 0o777:03o}", hint=f"chmod 600 {path}")
    if not token:
        raise InvalidRequest(field, expected="a file with a token", got="an empty one", hint=path)
    return _checked(token, field)


def metrics_token(config: Service) -> str:
    """What lets somebody read a service's metrics, and do nothing else; empty if there is none."""
    return read_token(config.metrics_token_file, "metrics_token_file")


def _checked(token: str, field: str) -> str:
    if not _TOKEN.fullmatch(token):
        expected = "a token of 16 to 512 printable characters without spaces"
        raise InvalidRequest(field, expected=expected, got=f"{len(token)} characters")
    return token


OPEN = Trust()


class _Roles(grpc.aio.ServerInterceptor):
    """Refuses calls by their certificate's role, before they take a place in ``Calls``, which must come after it."""

    def __init__(self, own: Side, domain: str) -> None:
        self._own, self._domain = own.value, domain

    async def intercept_service(self, continuation: Continuation, details: grpc.HandlerCallDetails) -> Handler | None:
        """See grpc.aio. Who calls is known to a handler only."""
        handler: Any = await continuation(details)
        if handler is None or details.method == HEALTH_CHECK:
            return cast("Handler | None", handler)
        method = str(details.method).rpartition("/")[2]
        names = [f"{self._own if role == OWN else role}.{self._domain}" for role in CALLERS.get(method, ("admin",))]
        kind = "stream_stream" if handler.response_streaming else "stream_unary"

        async def guarded(requests: object, context: Context) -> Any:
            has = context.auth_context().get("x509_subject_alternative_name", ())
            if not any(name.encode() in has for name in names):
                await abort(context, Unauthenticated(f"{method}: expected a certificate of {' or '.join(names)}"))
            return await getattr(handler, kind)(requests, context)

        return cast(Handler, handler._replace(**{kind: guarded}))


class _Signing:
    """A channel whose calls bring metadata. Interceptors would do it too, at a cost for every message of a stream."""

    def __init__(self, channel: grpc.aio.Channel, metadata: tuple[tuple[str, str], ...]) -> None:
        self._channel, self._metadata = channel, metadata

    def __getattr__(self, kind: str) -> Callable[..., Any]:
        """``unary_unary`` and so on, of which a stub makes its methods."""
        make = getattr(self._channel, kind)
        return lambda *arguments, **options: partial(make(*arguments, **options), metadata=self._metadata)
