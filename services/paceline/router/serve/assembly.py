"""A router's replica, put together from its configuration: the same on a Ray of its own and on another's."""

from __future__ import annotations

import gc
import uuid
from contextlib import ExitStack
from pathlib import Path

from paceline.audit.writer import prepare
from paceline.config.router import RouterConfig
from paceline.guardrails.rules import read_rules
from paceline.redis_client.address import Address
from paceline.router.auth import load_keys
from paceline.router.metrics import RouterMetrics
from paceline.router.router import Router
from paceline.router.serve.replica import Replica
from paceline.runtime.certificates import Certificates
from paceline.runtime.ports import host_of
from paceline.runtime.trust import Trust, metrics_token
from paceline.telemetry.provider import setup
from paceline.telemetry.router_spans import OtelRouterSpans
from paceline.telemetry.series import Book
from paceline.text.pool import TextPool
from paceline.types.errors import InvalidRequest

_YOUNG_OBJECTS = 20_000  # before garbage is looked for: more than a batch of rounds makes, and frees by itself


def checked(config: RouterConfig) -> RouterConfig:
    """The configuration, as far as it can be checked before anything is started. Raises InvalidRequest."""
    registry = config.registry
    if not (config.verifiers or registry.redis or registry.selector):
        hint = "or have them found, by registry.redis or registry.selector"
        raise InvalidRequest("verifiers", expected="at least one verifier, host:port", got=[], hint=hint)
    if registry.redis and registry.selector:
        raise InvalidRequest("registry", expected="redis or selector", got="both")
    if registry.redis:
        Address.parse(registry.redis, "registry.redis")
    if config.audit.folder:
        prepare(config.audit)
    if config.guardrails_file:
        read_rules(config.guardrails_file)
    load_keys(config)
    metrics_token(config)
    Certificates.of(config.ingress_tls, "ingress_tls")
    trust = Trust.of(config)
    for address in (*config.verifiers, *config.drafts):
        trust.require("a worker", host_of(address))
    return config


def replica_of(config: RouterConfig, grpc_port: int, http_port: int, folder: Path | None = None) -> Replica:
    """A replica with its telemetry, yet to be started.

    Args:
        folder: of metrics, in which all replicas behind these ports count.
    """
    beside = ExitStack()
    tracing = setup(config.telemetry, "router", uuid.uuid4().hex)
    beside.callback(tracing.shutdown)
    spans = OtelRouterSpans(tracing)
    metrics = RouterMetrics(Book(folder), config.vllm_metrics) if config.telemetry.metrics else None

    async def connect(config: RouterConfig, texts: TextPool) -> Router:
        if metrics is None:
            return await Router.connect(config, spans=spans, texts=texts)
        return metrics.watch(
            await Router.connect(
                config, spans=spans, texts=texts, on_round=metrics.round_ended, on_answer=metrics.answer_ended
            )
        )

    gc.freeze()  # Ray's modules stay: looking through them for garbage would hold up every answer
    gc.set_threshold(_YOUNG_OBJECTS)
    return Replica(config, grpc_port, http_port, connect, metrics, shut_down=beside.close)
