"""Builds a replica from its configuration, for both the router's private Ray and an existing cluster."""

from __future__ import annotations

import gc
import logging
import uuid
from collections.abc import Callable
from pathlib import Path

from paceline.audit.writer import prepare
from paceline.config.router import RouterConfig
from paceline.redis_client.address import Address
from paceline.router.guardrail_monitor import check_guardrails
from paceline.router.metrics import RouterMetrics
from paceline.router.router import Router
from paceline.router.routes.table import check_routes
from paceline.router.serve.replica import Replica
from paceline.router.shared_state import cluster_trusts, redis_url
from paceline.router.tenants.auth import load_keys
from paceline.router.tenants.storage import durability_warning
from paceline.runtime.certificates import Certificates
from paceline.runtime.command import GC_THRESHOLD
from paceline.runtime.ports import host_of
from paceline.runtime.trust import metrics_token
from paceline.telemetry.provider import setup
from paceline.telemetry.registry import MetricRegistry
from paceline.telemetry.router_spans import OtelRouterSpans
from paceline.text.pool import TextPool
from paceline.types.errors import InvalidRequest

log = logging.getLogger(__name__)


def check_config(config: RouterConfig, warn: Callable[[str], None] = log.warning) -> RouterConfig:
    """Run every check that is possible before start-up and return the configuration. Raises InvalidRequest."""
    registry = config.registry
    if not (config.verifiers or registry.redis or registry.selector):
        hint = "or set registry.redis or registry.selector to discover them"
        raise InvalidRequest("verifiers", expected="at least one verifier, host:port", got=[], hint=hint)
    if registry.redis and registry.selector:
        raise InvalidRequest("registry", expected="redis or selector", got="both")
    if registry.redis:
        Address.parse(registry.redis, "registry.redis")
    if config.shared_rate_limits and not redis_url(config):
        hint = "set registry.redis or affinity_redis"
        raise InvalidRequest("shared_rate_limits", expected="false, as the router has no Redis", got=True, hint=hint)
    if config.audit.folder:
        prepare(config.audit)
    check_guardrails(config)
    check_routes(config)
    if load_keys(config).tenants_with_budgets and (warning := durability_warning(config)):
        warn(warning)
    metrics_token(config)
    Certificates.of(config.ingress_tls, "ingress_tls")
    trust = cluster_trusts(config)[0]
    for address in (*config.verifiers, *config.drafts):
        trust.require("a worker", host_of(address))
    return config


def build_replica(config: RouterConfig, grpc_port: int, http_port: int, metrics_folder: Path | None = None) -> Replica:
    """Create an unstarted replica with its telemetry. All replicas on the same ports share ``metrics_folder``."""
    keys = load_keys(config)
    tracing = setup(config.telemetry, "router", uuid.uuid4().hex)
    spans = OtelRouterSpans(tracing)
    metrics = RouterMetrics(MetricRegistry(metrics_folder), config.vllm_metrics) if config.telemetry.metrics else None

    async def connect(config: RouterConfig, texts: TextPool) -> Router:
        if metrics is None:
            return await Router.connect(config, keys=keys, spans=spans, texts=texts)
        return metrics.watch(
            await Router.connect(
                config,
                keys=keys,
                spans=spans,
                texts=texts,
                on_round=metrics.round_ended,
                on_request=metrics.request_ended,
            )
        )

    gc.freeze()  # Ray's modules are permanent, and scanning them would stall every request
    gc.set_threshold(GC_THRESHOLD)
    return Replica(config, grpc_port, http_port, connect, metrics, keys=keys, on_stop=tracing.shutdown)
