"""One router process: the router and its two frontends on one event loop. Independent of Ray."""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from paceline.common.config.router import RouterConfig
from paceline.common.runtime.http.application import NO_PAGES
from paceline.common.runtime.http.server import HttpServer
from paceline.common.runtime.machine.ports import shared_socket
from paceline.common.runtime.rpc.certificates import Certificates
from paceline.common.runtime.rpc.server import READINESS, health_servers
from paceline.common.runtime.rpc.trust import metrics_token
from paceline.common.runtime.tasks import cancel_and_wait
from paceline.common.types.errors import Unavailable
from paceline.router.backend import Backend, LazyBackend
from paceline.router.grpc.service import grpc_ingress
from paceline.router.http.app import http_app
from paceline.router.http.responses.conversations import Conversations
from paceline.router.metrics import RouterMetrics
from paceline.router.serve.neighbours import neighbour_status
from paceline.router.serve.peers import PEERS_VARIABLE, Peers
from paceline.router.serve.replica_status import ABORT_GRACE_S, CONNECT_WAIT_S, LINGER_S, ReplicaStatus
from paceline.router.tenants.auth import AllowedHosts, Keys, load_keys
from paceline.text.pool import TextPool

_HEALTH_POLL_S = 0.25
_SPARE_CALLS = 64  # for health checks, model lists, and rejections with the router's clearer message

Connect = Callable[[RouterConfig, TextPool], Awaitable[Backend]]


class Replica:
    """A router and its frontends, on ports shared with other replicas. ``on_stop`` runs last, in a thread."""

    def __init__(
        self,
        config: RouterConfig,
        grpc_port: int,
        http_port: int,
        connect: Connect,
        metrics: RouterMetrics | None = None,
        *,
        keys: Keys | None = None,
        on_check: Callable[[], object] = lambda: None,  # upkeep, with each health check
        on_stop: Callable[[], object] = lambda: None,
    ) -> None:
        self._config = config
        self._on_check = on_check
        self._on_stop = on_stop
        self._certificates = Certificates.of(config.ingress_tls, "ingress_tls")
        self._health_servers = health_servers(config.grpc_host, config.health_port)
        self._peers = Peers(os.environ.get(PEERS_VARIABLE, ""), config.health_port)
        keys = self._keys = keys or load_keys(config)
        self._texts = TextPool()
        self._backend = LazyBackend(lambda: connect(config, self._texts))
        self._grpc = grpc_ingress(
            self._backend,
            keys,
            config.grpc_host,
            grpc_port,
            max_calls=2 * (config.max_sessions + config.max_waiting) + _SPARE_CALLS,
            shared=True,
            http_port=http_port,
            certificates=self._certificates,
            keep_alive_s=config.keep_alive_s,
        )
        self._metrics = metrics
        self._conversations = Conversations(config)
        self._app = http_app(
            self._backend,
            keys,
            AllowedHosts(config),
            self._texts,
            max_tokens=config.max_tokens_limit,
            unknown_fields=config.unknown_fields,
            count_warning=metrics.count_warning if metrics is not None else None,
            origins=config.http_origins,
            pages=metrics.pages() if metrics is not None else NO_PAGES,
            metrics_token=metrics_token(config),
            jaeger_url=config.telemetry.jaeger_url,
            neighbours=partial(neighbour_status, config, metrics_token(config)),
            keep_alive_s=config.http_keep_alive_s,
            conversations=self._conversations,
        )
        self._http_port = http_port
        self._http: HttpServer | None = None
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self, connect_wait_s: float = CONNECT_WAIT_S) -> None:
        """Listen once a verifier is connected, or after ``connect_wait_s``. Raises OSError if a port is taken."""
        for server in self._health_servers:
            await server.set_serving(False, [READINESS])
            await server.start(serving=False)
        await self.wait_connected(connect_wait_s)
        listener = shared_socket(self._config.http_host, self._http_port)
        tls = None if self._certificates is None else self._certificates.https()
        self._http = HttpServer(
            self._app,
            listener,
            grace_s=ABORT_GRACE_S,
            tls=tls,
            idle_timeout_s=self._config.http_idle_timeout_s,
        )
        await self._http.start()
        await self._grpc.start(serving=self._can_serve())
        self._tasks.append(asyncio.create_task(self._grpc.ended(), name="gRPC server"))
        self._tasks.append(asyncio.create_task(self._report_health(), name="health"))
        self._tasks.append(asyncio.create_task(self._peers.watch(self._can_serve), name="peers"))
        if self._metrics is not None:
            self._tasks.append(asyncio.create_task(self._metrics.refresh_periodically(), name="metrics"))
        if self._config.api_keys_file:
            self._tasks.append(asyncio.create_task(self._keys.watch_file(self._config), name="keys"))

    async def wait_connected(self, timeout_s: float) -> None:
        """Return once the first verifier has connected, or after the timeout."""
        await self._backend.wait_connected(timeout_s)

    def _can_serve(self) -> bool:
        return not self._backend.unready_reason

    async def _report_health(self) -> None:
        reported: tuple[bool, bool] | None = None
        while True:
            serving = self._can_serve()
            ready = serving or not self._peers.serve_instead
            if (serving, ready) != reported:
                await self._set_health(serving=serving, ready=ready)
                reported = serving, ready
            await asyncio.sleep(_HEALTH_POLL_S)

    async def _set_health(self, *, serving: bool, ready: bool) -> None:
        """``serving`` means that a model is served, and ``ready`` that this router should get traffic."""
        for server in (self._grpc, *self._health_servers):
            await server.set_serving(serving)
            await server.set_serving(ready, [READINESS])

    def check(self) -> None:
        """Raise if this replica should be replaced."""
        self._on_check()
        if self._backend.failure is not None:
            raise RuntimeError("connecting to the workers failed") from self._backend.failure
        if self._http is None or not self._http.serving:
            raise Unavailable("the HTTP server has stopped")
        for task in self._tasks:
            if task.done():
                raise Unavailable(f"the {task.get_name()} task has stopped")

    @property
    def load(self) -> float:
        """Running and waiting requests as a fraction of the concurrency slots."""
        stats = self._backend.stats()
        return float(stats.get("under_way", 0) + stats.get("waiting", 0)) / self._config.max_sessions

    def status(self) -> ReplicaStatus:
        models = self._backend.models()
        warnings = tuple(self._backend.stats().get("chat_formats", {}).get("warnings", ()))
        return ReplicaStatus(os.getpid(), self._backend.unready_reason, models[0].model_id if models else "", warnings)

    async def stop(self, linger_s: float = LINGER_S) -> None:
        """Drain: stop listening, so that clients reach other replicas, and wait up to ``drain_timeout_s``.

        Open HTTP connections are served until then, unless idle for ``linger_s``. Requests that are still running at
        the end fail with an error that lets their clients resume elsewhere.
        """
        drain_timeout_s = self._config.drain_timeout_s
        deadline = time.monotonic() + drain_timeout_s
        await cancel_and_wait(*self._tasks)
        await self._set_health(serving=False, ready=False)
        grpc_stopping, _ = await asyncio.gather(
            self._grpc.go_away(drain_timeout_s + ABORT_GRACE_S), self._drain_http(linger_s)
        )
        stopping = asyncio.gather(grpc_stopping, *([self._http.stop()] if self._http is not None else []))
        await self._backend.close(max(0.0, deadline - time.monotonic()))
        self._texts.close()  # before the servers stop, so requests still being tokenized get an error response
        await self._grpc.stop(ABORT_GRACE_S)  # shortens the grace period, which health watchers would use up
        await stopping
        await self._conversations.close()
        await asyncio.gather(asyncio.to_thread(self._on_stop), *(server.stop(0) for server in self._health_servers))

    async def _drain_http(self, linger_s: float) -> None:
        if self._http is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._config.drain_timeout_s):
                    await self._http.drain(linger_s)
