"""A grpc.aio server as every worker runs it: bounded, with health, reflection, typed errors and a graceful stop."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Sequence
from typing import Any

import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from paceline.runtime.calls import REQUEST_TIMEOUT_S, Calls, Context
from paceline.runtime.certificates import Certificates
from paceline.runtime.ports import affordable, authority
from paceline.runtime.process import obeyed
from paceline.runtime.unknown_methods import server

MAX_MESSAGE_BYTES = 4 * 1024 * 1024
STOP_GRACE_S = 5.0
LIVENESS = "liveness"  # the name that probes ask for

CHANNEL_OPTIONS: list[tuple[str, Any]] = [
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.keepalive_time_ms", 60_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),  # what the environment names is no part of the cluster, and would be told its token
]

SERVER_OPTIONS: list[tuple[str, Any]] = [
    *CHANNEL_OPTIONS,
    ("grpc.http2.min_ping_interval_without_data_ms", 30_000),
    ("grpc.max_connection_idle_ms", 600_000),  # clients of ours leave earlier by themselves
    ("grpc.max_concurrent_streams", 4096),
    ("grpc.max_metadata_size", 8 * 1024),
    ("grpc.absolute_max_metadata_size", 16 * 1024),
]
HANDSHAKE_TIMEOUT_S = 10.0  # until a connection has begun to speak HTTP/2
MAX_CONNECTIONS = 4096  # or a quarter of the files this process may have open: others need some, too


class _Health(health.aio.HealthServicer):  # type: ignore[misc]  # it has no types
    """The library's, which logs a traceback for the one method that it lacks."""

    async def List(self, request: health_pb2.HealthListRequest, context: Context) -> None:  # noqa: N802
        """Refused: services are asked about by name."""
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "ask Check about a service by its name")


class WorkerServer:
    """Owns a grpc.aio server from bind to drained stop.

    Connections that say nothing, or ask nothing, are closed in time, and their number is bounded. gRPC can't tell whose
    they are, nor close some for others to get in: whoever holds them all keeps newcomers out, of this port alone. Where
    strangers connect, that is for a proxy or firewall before it to see to.

    Args:
        host, port: where to listen; port 0 takes a free one (see ``port`` after ``start``).
        services: full names of the services added by ``add``, for health and reflection.
        add: adds the servicers to the server.
        max_calls: see Calls.
        reuse_port: share the port with other servers that do; otherwise a taken port is an error.
        interceptors: see every call before anything of it is read.
        certificates: for TLS; None for plain text.
        handshake_timeout_s: connections that say nothing are closed after it.
        request_timeout_s: calls whose request has not come by then are ended.
    """

    def __init__(
        self,
        host: str,
        port: int,
        *,
        services: Sequence[str],
        add: Callable[[grpc.aio.Server], None],
        max_calls: int = 512,
        reuse_port: bool = False,
        interceptors: Sequence[grpc.aio.ServerInterceptor] = (),
        certificates: Certificates | None = None,
        handshake_timeout_s: float = HANDSHAKE_TIMEOUT_S,
        request_timeout_s: float = REQUEST_TIMEOUT_S,
    ) -> None:
        self.host, self.port = host, port
        self._names, self._certificates = tuple(services), certificates
        self._server = server(
            interceptors=[*interceptors, Calls(services, max_calls, request_timeout_s=request_timeout_s)],
            options=[
                *SERVER_OPTIONS,
                ("grpc.server_handshake_timeout_ms", round(1000 * handshake_timeout_s)),
                ("grpc.max_allowed_incoming_connections", affordable(MAX_CONNECTIONS, share=4)),
                ("grpc.so_reuseport", int(reuse_port)),
            ],
        )
        add(self._server)
        self._health = _Health()
        health_pb2_grpc.add_HealthServicer_to_server(self._health, self._server)
        if services:
            reflection.enable_server_reflection((*services, health.SERVICE_NAME, reflection.SERVICE_NAME), self._server)

    async def start(self, *, serving: bool = True) -> int:
        """Bind and serve; returns the port. Raises OSError if it is taken."""
        address = authority(self.host, self.port)
        try:
            if self._certificates is None:
                self.port = self._server.add_insecure_port(address)
            else:
                self.port = self._server.add_secure_port(address, self._certificates.server())
        except RuntimeError as error:
            raise OSError(f"cannot listen on {address}: {error}; choose another port") from error
        await self._health.set(LIVENESS, health_pb2.HealthCheckResponse.SERVING)
        await self.set_serving(serving)
        await self._server.start()
        return self.port

    async def set_serving(self, serving: bool) -> None:
        """Answer health checks, of the server and of each service."""
        state = health_pb2.HealthCheckResponse.SERVING if serving else health_pb2.HealthCheckResponse.NOT_SERVING
        for name in ("", *self._names):
            await self._health.set(name, state)

    async def ended(self) -> None:
        """Returns when it serves no more, or raises what has ended it."""
        await asyncio.shield(self._server.wait_for_termination())  # to cancel it would cancel what a stop waits for

    async def stop(self, grace_s: float = STOP_GRACE_S) -> None:
        """Stop taking calls, give those under way ``grace_s`` seconds, then end them."""
        await self.set_serving(False)
        await self._server.stop(grace_s)


def health_servers(host: str, port: int | None) -> list[WorkerServer]:
    """The server of a health port, if there is one: Kubernetes' probes speak no TLS. It has no other service."""
    return [] if port is None else [WorkerServer(host, port, services=(), add=lambda _: None, reuse_port=True)]


def stop_signals() -> asyncio.Semaphore:
    """From here on SIGINT and SIGTERM end nothing: each lets one ``acquire`` pass."""
    signals, loop = asyncio.Semaphore(0), asyncio.get_running_loop()
    for number in obeyed(signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, signals.release)
    return signals
