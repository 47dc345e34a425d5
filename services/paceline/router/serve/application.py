"""The router for an existing Ray cluster: ``serve deploy deploy/ray/serve.yaml``, or a RayService.

``user_config`` is the router configuration. Each node runs one replica, which binds the configured ports. Requests
bypass Serve's proxies, so Serve counts none, and ``policy`` scales on the load that the replicas report.
"""

import asyncio
import logging
import math
import time
from collections.abc import Mapping
from typing import Any

from ray import serve

from paceline.common.config.loading import expand_env, parse
from paceline.common.config.router import RouterConfig
from paceline.common.types.errors import InvalidRequest
from paceline.router.serve.assembly import build_replica
from paceline.router.serve.checks import check_config
from paceline.router.serve.replica import Replica
from paceline.router.shared_state import state_required

TARGET_UTILISATION = 0.6  # of a replica's concurrency slots, or of its one core
SIGNALS = ("places", "cpu")  # Ray metric names; "places" is the use of concurrency slots


class NodeRouter:
    """The deployment class. All its methods are hooks that Serve calls."""

    def __init__(self) -> None:
        logging.basicConfig(level=logging.WARNING)  # to standard error, which Ray keeps
        logging.getLogger("paceline").setLevel(logging.INFO)
        self._replica: Replica | None = None
        self._last_sample = time.monotonic(), time.process_time()

    async def reconfigure(self, user_config: dict[str, Any]) -> None:
        """Apply a configuration. The previous router drains only once the new one listens on the same ports."""
        config = check_config(parse(RouterConfig, expand_env(user_config), source="user_config"))
        if not (config.grpc_port and config.http_port):
            raise InvalidRequest("grpc_port, http_port", expected="fixed, non-zero ports", got=0)
        if not config.state_redis:
            raise state_required("a Ray cluster runs a router on each node")
        replica = build_replica(config, config.grpc_port, config.http_port)
        try:
            await replica.start()
        except BaseException:
            await replica.stop()
            raise
        previous, self._replica = self._replica, replica
        if previous is not None:
            await previous.stop()

    async def check_health(self) -> None:
        if self._replica is None:
            raise InvalidRequest("user_config", expected="a router's configuration", got=None)
        self._replica.check()

    async def record_autoscaling_stats(self) -> dict[str, float]:
        """Report the demand for slots and the CPU use since the last call, as fractions of capacity."""
        last_wall_s, last_cpu_s = self._last_sample
        wall_s, cpu_s = self._last_sample = time.monotonic(), time.process_time()
        cpu = (cpu_s - last_cpu_s) / max(wall_s - last_wall_s, 1e-3)
        return {"places": self._replica.load if self._replica is not None else 0.0, "cpu": cpu}

    async def __del__(self) -> None:
        if self._replica is not None:
            await asyncio.shield(self._replica.stop())


def policy(contexts: Mapping[Any, Any]) -> tuple[dict[Any, int], dict[Any, dict[str, Any]]]:
    """Serve's application-level autoscaling policy: keep the busier of slots and CPU at TARGET_UTILISATION.

    ``contexts`` maps each DeploymentID to its AutoscalingContext. Serve applies its bounds and delays to the result.
    """
    num_replicas = {}
    for deployment, context in contexts.items():
        reports = [(context.aggregated_metrics or {}).get(signal, {}) for signal in SIGNALS]
        needed = math.ceil(max(sum(report.values()) for report in reports) / TARGET_UTILISATION)
        silent = min(map(len, reports)) < context.current_num_replicas  # a silent replica may be the busiest
        num_replicas[deployment] = max(1, needed, context.target_num_replicas if silent else 0)
    return num_replicas, {deployment: {} for deployment in contexts}


_deployment: Any = serve.deployment(
    name="router",
    max_replicas_per_node=1,
    health_check_period_s=1,
    graceful_shutdown_wait_loop_s=0.1,
    graceful_shutdown_timeout_s=60,
)
app = _deployment(NodeRouter).bind()
