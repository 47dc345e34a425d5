"""The grpc.aio server of every worker, with limits, health checks, reflection, typed errors and graceful shutdown."""

import asyncio
import signal
from collections.abc import Callable, Sequence
from typing import Any

import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from paceline.common.runtime.machine.ports import authority, cap_by_open_files
from paceline.common.runtime.programs.process import handled_signals
from paceline.common.runtime.rpc.calls import REQUEST_TIMEOUT_S, CallLimiter, Context
from paceline.common.runtime.rpc.certificates import Certificates
from paceline.common.runtime.rpc.unknown_methods import server

MAX_MESSAGE_BYTES = 4 * 1024 * 1024
STOP_GRACE_S = 5.0
LIVENESS = "liveness"  # service name for liveness probes
READINESS = "readiness"  # a router's service name for readiness probes
NEXT_CALL_S = 0.5  # a client that calls back to back has sent its next call this long after the last one ended
GOAWAY_S = 0.05  # for gRPC to send it

CHANNEL_OPTIONS: list[tuple[str, Any]] = [
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.keepalive_time_ms", 60_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.enable_retries", 0),
    ("grpc.enable_channelz", 0),  # nothing serves these statistics, and every call pays for them
    ("grpc.enable_http_proxy", 0),  # a proxy is outside the cluster and would see the cluster token
]

SERVER_OPTIONS: list[tuple[str, Any]] = [
    *CHANNEL_OPTIONS,
    ("grpc.http2.min_ping_interval_without_data_ms", 30_000),
    ("grpc.max_connection_idle_ms", 600_000),  # our clients disconnect sooner
    ("grpc.max_concurrent_streams", 4096),
    ("grpc.max_metadata_size", 8 * 1024),
    ("grpc.absolute_max_metadata_size", 16 * 1024),
]
HANDSHAKE_TIMEOUT_S = 10.0  # until a connection starts HTTP/2
# grpc.aio accepts one call at a time, so calls queue while the event loop is busy. gRPC bounds that queue's length, and
# by default cancels a call after 30 s in it, which sends the client's retry to the back again.
ACCEPT_TIMEOUT_S = 600
MAX_CONNECTIONS = 4096  # capped at a quarter of the open-file limit


class _Health(health.aio.HealthServicer):  # type: ignore[misc]  # it has no types
    """Adds ``List``, for which the stock servicer logs a traceback."""

    async def List(self, request: health_pb2.HealthListRequest, context: Context) -> None:  # noqa: N802
        """Reject the call; services are checked by name."""
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, "List is not supported; call Check with a service name")


class WorkerServer:
    """Owns a grpc.aio server from bind to graceful stop.

    Connections are limited in number, and silent or idle ones time out. gRPC cannot attribute or evict connections, so
    one client that holds them all blocks new ones on this port. Put a proxy or firewall before an untrusted port.

    Args:
        port: 0 picks a free port, available as ``port`` after ``start``.
        services: Full names of the services that ``add`` registers, for health checks and reflection.
        max_calls: Limit on concurrent calls.
        reuse_port: Share the port through SO_REUSEPORT; otherwise a taken port is an error.
        interceptors: Run before any part of a request is read.
        certificates: None serves plain text.
        handshake_timeout_s: Silent connections are closed after this time.
        accept_timeout_s: Calls that have waited this long for a busy event loop are cancelled.
        request_timeout_s: Calls whose request has not arrived are aborted after this time.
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
        accept_timeout_s: int = ACCEPT_TIMEOUT_S,
        request_timeout_s: float = REQUEST_TIMEOUT_S,
        max_request_bytes: int = MAX_MESSAGE_BYTES,
    ) -> None:
        self.host = host
        self.port = port
        self._names = tuple(services)
        self._certificates = certificates
        self._limiter = CallLimiter(services, max_calls, request_timeout_s=request_timeout_s)
        self._server = server(
            interceptors=[*interceptors, self._limiter],
            options=[
                *(dict(SERVER_OPTIONS) | {"grpc.max_receive_message_length": max_request_bytes}).items(),
                ("grpc.server_handshake_timeout_ms", round(1000 * handshake_timeout_s)),
                ("grpc.max_allowed_incoming_connections", cap_by_open_files(MAX_CONNECTIONS, share=4)),
                ("grpc.server_max_unrequested_time_in_server", accept_timeout_s),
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

    async def set_serving(self, serving: bool, names: Sequence[str] = ()) -> None:
        """Set the health of the named services, by default of the server and its application services."""
        state = health_pb2.HealthCheckResponse.SERVING if serving else health_pb2.HealthCheckResponse.NOT_SERVING
        for name in names or ("", *self._names):
            await self._health.set(name, state)

    async def ended(self) -> None:
        """Wait until the server terminates; raise the error that stopped it, if any."""
        await asyncio.shield(self._server.wait_for_termination())  # shielded because stop() awaits the same future

    async def go_away(self, grace_s: float) -> asyncio.Task[None]:
        """Send GOAWAY, so that clients make their next calls elsewhere. Return the task of ``stop``.

        gRPC cancels the calls that cross its GOAWAY. A client that calls back to back has none in flight while its
        current call is held open.
        """
        with self._limiter.holding_calls():
            quiet_s = asyncio.get_running_loop().time() - self._limiter.last_released_at
            await asyncio.sleep(max(0.0, NEXT_CALL_S - quiet_s))
            stopping = asyncio.create_task(self.stop(grace_s))
            await asyncio.sleep(GOAWAY_S)
        return stopping

    async def stop(self, grace_s: float = STOP_GRACE_S) -> None:
        """Stop accepting calls, and cancel running ones after ``grace_s``."""
        await self.set_serving(False)
        await self._server.stop(grace_s)


def health_servers(host: str, port: int | None) -> list[WorkerServer]:
    """Return a plain-text, health-only server if a port is set. Kubernetes gRPC probes do not support TLS."""
    return [] if port is None else [WorkerServer(host, port, services=(), add=lambda _: None, reuse_port=True)]


def stop_signals() -> asyncio.Semaphore:
    """Install SIGINT and SIGTERM handlers that release the returned semaphore instead of exiting."""
    signals = asyncio.Semaphore(0)
    loop = asyncio.get_running_loop()
    for number in handled_signals(signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, signals.release)
    return signals
