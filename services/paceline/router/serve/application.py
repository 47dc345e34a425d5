"""The router for a Ray cluster that somebody else runs: ``serve deploy deploy/ray/serve.yaml``, or a RayService.

Its ``user_config`` is a router's configuration. A node has one replica, which binds the configured ports there; no
request passes Serve's proxies, so Serve's own count of requests is 0, and ``policy`` scales by what replicas report.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Mapping
from typing import Any

from ray import serve

from paceline.config.loading import expand_env, parse
from paceline.config.router import RouterConfig
from paceline.router.serve.assembly import checked, replica_of
from paceline.router.serve.replica import Replica
from paceline.types.errors import InvalidRequest

FULL = 0.6  # of its places, or of its one core: what a replica is meant to use
SIGNALS = ("places", "cpu")


class NodeRouter:
    """The deployment's class. Serve calls all of its methods."""

    def __init__(self) -> None:
        logging.basicConfig(level=logging.WARNING)  # to standard error, which Ray keeps
        logging.getLogger("paceline").setLevel(logging.INFO)
        self._replica: Replica | None = None
        self._looked = time.monotonic(), time.process_time()

    async def reconfigure(self, user_config: dict[str, Any]) -> None:
        """Serve by a configuration. The router before it leaves only once the new one listens on the same ports."""
        config = checked(parse(RouterConfig, expand_env(user_config), source="user_config"))
        if not (config.grpc_port and config.http_port):
            raise InvalidRequest("grpc_port, http_port", expected="ports that clients can know", got=0)
        replica = replica_of(config, config.grpc_port, config.http_port)
        try:
            await replica.start()
        except BaseException:
            await replica.stop()
            raise
        before, self._replica = self._replica, replica
        if before is not None:
            await before.stop()

    async def check_health(self) -> None:
        """A replica that raises is replaced."""
        if self._replica is None:
            raise InvalidRequest("user_config", expected="a router's configuration", got=None)
        self._replica.check()

    async def record_autoscaling_stats(self) -> dict[str, float]:
        """Shares of its places that are wanted, and of a core that it has used since it was last asked."""
        (since, used), self._looked = self._looked, (time.monotonic(), time.process_time())
        cpu = (self._looked[1] - used) / max(self._looked[0] - since, 1e-3)
        return {"places": self._replica.load if self._replica is not None else 0.0, "cpu": cpu}

    async def __del__(self) -> None:
        """Awaited by Serve when it stops the replica."""
        if self._replica is not None:
            await asyncio.shield(self._replica.stop())


def policy(contexts: Mapping[Any, Any]) -> tuple[dict[Any, int], dict[Any, dict[str, Any]]]:
    """Serve's application-level policy: as many routers as keep the scarcer of places and CPU at FULL.

    Args:
        contexts: an AutoscalingContext by DeploymentID. Serve applies bounds and delays to what is returned.
    """
    wanted = {}
    for deployment, context in contexts.items():
        reports = [(context.aggregated_metrics or {}).get(signal, {}) for signal in SIGNALS]
        needed = math.ceil(max(sum(report.values()) for report in reports) / FULL)
        silent = min(map(len, reports)) < context.current_num_replicas  # who hasn't reported may be the busiest
        wanted[deployment] = max(1, needed, context.target_num_replicas if silent else 0)
    return wanted, {deployment: {} for deployment in contexts}


_deployment: Any = serve.deployment(
    name="router",
    max_replicas_per_node=1,
    health_check_period_s=1,
    graceful_shutdown_wait_loop_s=0.1,
    graceful_shutdown_timeout_s=60,
)
app = _deployment(NodeRouter).bind()
