"""Builds a replica from its configuration, for both the router's private Ray and an existing cluster."""

import gc
import logging
import uuid
from functools import partial
from pathlib import Path

from paceline.common.config.router import RouterConfig
from paceline.common.runtime.machine.heap import GC_THRESHOLD
from paceline.common.types.facts import RequestFact
from paceline.router.metrics import RouterMetrics
from paceline.router.router import Router
from paceline.router.serve.replica import Replica
from paceline.router.tenants.auth import load_keys
from paceline.telemetry.provider import setup
from paceline.telemetry.registry import MetricRegistry
from paceline.telemetry.router_spans import OtelRouterSpans
from paceline.text.pool import TextPool

log = logging.getLogger(__name__)


def build_replica(config: RouterConfig, grpc_port: int, http_port: int, metrics_folder: Path | None = None) -> Replica:
    """Create an unstarted replica with its telemetry. All replicas on the same ports share ``metrics_folder``."""
    keys = load_keys(config)
    tracing = setup(config.telemetry, "router", uuid.uuid4().hex)
    spans = OtelRouterSpans(tracing) if tracing.enabled else None
    registry = MetricRegistry(metrics_folder if config.telemetry.metrics else None)
    metrics = RouterMetrics(registry, config.vllm_metrics) if config.telemetry.metrics else None

    async def connect(config: RouterConfig, texts: TextPool) -> Router:
        connect_router = partial(Router.connect, config, keys=keys, spans=spans, texts=texts)
        if metrics is None:
            return await connect_router()
        router = await connect_router(on_round=metrics.rounds_ended, on_request=partial(_record_request, metrics))
        return metrics.watch(router)

    gc.freeze()  # Ray's modules are permanent, and scanning them would stall every request
    gc.set_threshold(GC_THRESHOLD)
    return Replica(
        config,
        grpc_port,
        http_port,
        connect,
        metrics,
        keys=keys,
        on_check=registry.restore_files,
        on_stop=tracing.shutdown,
    )


def _record_request(metrics: RouterMetrics, fact: RequestFact) -> None:
    try:
        metrics.request_ended(fact)
    except Exception:  # the response is complete, and must not fail now
        log.exception("internal error while recording a request")
