"""One router process: a router core, and its two ingresses on the process's event loop. Knows nothing of Ray."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from paceline.config.router import RouterConfig
from paceline.router.auth import Names, load_keys
from paceline.router.backend import Backend, Connecting
from paceline.router.grpc.service import grpc_ingress
from paceline.router.http.app import http_app
from paceline.router.metrics import RouterMetrics
from paceline.runtime.certificates import Certificates
from paceline.runtime.http.application import NO_PAGES
from paceline.runtime.http.server import HttpServer
from paceline.runtime.ports import shared_socket
from paceline.runtime.server import health_servers
from paceline.runtime.trust import metrics_token
from paceline.text.pool import TextPool
from paceline.types.errors import Unavailable

log = logging.getLogger(__name__)

TELL_S = 2.0
"""How long it takes at most to tell the answers that a leaving replica ends."""
LISTEN_ANYWAY_S = 3.0
"""A replica that takes a dead one's place and has reached no target by then listens all the same, to say so. Until then
clients are better off with the others that share its ports: a connection stays where the kernel put it, and so do all
attempts on it. The first replicas of a router wait longer: its workers may be loading their models."""
_HEALTH_POLL_S = 0.25
_SPARE_CALLS = 64  # health checks, model lists, and refusals the router words better than the server would

Connect = Callable[[RouterConfig, TextPool], Awaitable[Backend]]


@dataclass(frozen=True, slots=True)
class Facts:
    """What the host asks of a replica."""

    pid: int
    waiting_for: str  # why it has nothing to serve with yet; empty if it has
    model_id: str


class Replica:
    """A router behind its ingresses, on ports that other replicas share.

    Args:
        shut_down: the last thing done, in a thread.
    """

    def __init__(
        self,
        config: RouterConfig,
        grpc_port: int,
        http_port: int,
        connect: Connect,
        metrics: RouterMetrics | None = None,
        *,
        shut_down: Callable[[], object] = lambda: None,
    ) -> None:
        self._config, self._shut_down = config, shut_down
        self._certificates = Certificates.of(config.ingress_tls, "ingress_tls")
        self._probed = health_servers(config.grpc_host, config.health_port)
        keys = self._keys = load_keys(config)
        self._texts = TextPool()
        self._backend = Connecting(lambda: connect(config, self._texts))
        self._grpc = grpc_ingress(
            self._backend,
            keys,
            config.grpc_host,
            grpc_port,
            max_calls=2 * (config.max_sessions + config.max_waiting) + _SPARE_CALLS,
            shared=True,
            http_port=http_port,
            certificates=self._certificates,
        )
        self._metrics = metrics
        self._app = http_app(
            self._backend,
            keys,
            Names(config),
            self._texts,
            max_tokens=config.max_tokens_limit,
            warn_of_unknown=config.unknown_fields == "warn",
            origins=config.http_origins,
            pages=metrics.pages() if metrics is not None else NO_PAGES,
            scraper=metrics_token(config),
        )
        self._http_port = http_port
        self._http: HttpServer | None = None
        self._chores: list[asyncio.Task[None]] = []

    async def start(self, patience_s: float = LISTEN_ANYWAY_S) -> None:
        """Listen once there is a target, or after ``patience_s``. Raises OSError if a port is taken."""
        for server in self._probed:
            await server.start(serving=False)
        await self._backend.attempted(patience_s)
        listener = shared_socket(self._config.http_host, self._http_port)
        tls = None if self._certificates is None else self._certificates.https()
        self._http = HttpServer(self._app, listener, grace_s=self._config.drain_timeout_s + TELL_S, tls=tls)
        await self._http.start()
        await self._grpc.start()
        self._chores.append(asyncio.create_task(self._grpc.ended(), name="gRPC server"))
        self._chores.append(asyncio.create_task(self._tell_health(), name="health"))
        if self._metrics is not None:
            self._chores.append(asyncio.create_task(self._metrics.keep_fresh(), name="metrics"))
        if self._config.api_keys_file:
            follow = self._keys.follow(self._config)
            self._chores.append(asyncio.create_task(follow, name="keys"))

    async def _tell_health(self) -> None:
        """gRPC health says whether there is a target to serve with."""
        told: bool | None = None
        while True:
            serving = not self._backend.reason
            if serving is not told:
                for server in (self._grpc, *self._probed):
                    await server.set_serving(serving)
                told = serving
            await asyncio.sleep(_HEALTH_POLL_S)

    def check(self) -> None:
        """Raise if this replica had better be replaced."""
        if self._backend.failure is not None:
            raise RuntimeError("connecting to the workers failed") from self._backend.failure
        if self._http is None or not self._http.serving:
            raise Unavailable("the HTTP server has ended")
        for chore in self._chores:
            if chore.done():
                raise Unavailable(f"the task {chore.get_name()} has ended")

    @property
    def load(self) -> float:
        """Answers under way and waiting, as a share of its places."""
        stats = self._backend.stats()
        return float(stats.get("under_way", 0) + stats.get("waiting", 0)) / self._config.max_sessions

    def facts(self) -> Facts:
        """What the host asks for."""
        models = self._backend.models()
        return Facts(os.getpid(), self._backend.reason, models[0].model_id if models else "")

    async def stop(self) -> None:
        """Leave: listen no more, so that clients find the other replicas; let answers under way come to their end for
        ``drain_timeout_s``; tell those that have not that they can go on elsewhere."""
        for chore in self._chores:
            chore.cancel()
        await asyncio.gather(*self._chores, return_exceptions=True)
        for server in self._probed:
            await server.set_serving(False)
        drain_timeout_s = self._config.drain_timeout_s
        stops = [self._grpc.stop(drain_timeout_s + TELL_S)]
        if self._http is not None:
            stops.append(self._http.stop())
        stopping = asyncio.gather(*stops)
        await self._backend.close(drain_timeout_s)
        self._texts.close()  # before the servers stop, so requests still being tokenized get an error response
        await self._grpc.stop(TELL_S)  # sooner than it was told: whoever watches its health would stay
        await stopping
        await asyncio.gather(asyncio.to_thread(self._shut_down), *(server.stop(0) for server in self._probed))
