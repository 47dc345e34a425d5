"""Checks a router's configuration, without importing what only its replicas need.

The modules of optional features are slow to import, and Ray starts only after these checks.
"""

# ruff: noqa: PLC0415

import logging
import os
from collections.abc import Callable

from paceline.common.config.router import RouterConfig
from paceline.common.files import output_kinds
from paceline.common.files.outputs import check_output
from paceline.common.files.paths import expand_path
from paceline.common.runtime.machine.ports import host_of
from paceline.common.runtime.rpc.certificates import Certificates
from paceline.common.runtime.rpc.trust import metrics_token
from paceline.common.types.errors import Described, InvalidRequest
from paceline.router.audit.writer import prepare
from paceline.router.shared_state import cluster_trusts, former_redis_url, is_network_redis, state_required
from paceline.router.tenants.auth import load_keys

log = logging.getLogger(__name__)


def check_config(config: RouterConfig, warn: Callable[[str], None] = log.warning) -> RouterConfig:
    """Run every check that is possible before start-up and return the configuration. Raises InvalidRequest."""
    registry = config.registry
    if not (config.verifiers or registry.redis or registry.selector):
        hint = "or set registry.redis or registry.selector to discover them"
        raise InvalidRequest("verifiers", expected="at least one verifier, host:port", got=[], hint=hint)
    if registry.redis and registry.selector:
        raise InvalidRequest("registry", expected="either redis or selector", got=Described("both"))
    if registry.redis:
        from paceline.common.redis_client.address import Address

        Address.parse(registry.redis, "registry.redis")
    _check_state(config, warn)
    if config.audit.folder:
        prepare(config.audit)
    if config.guardrails_file or config.routes_file:
        from paceline.router.guardrail_monitor import check_guardrails
        from paceline.router.routes.table import check_routes

        _check_state_folders(config)
        check_guardrails(config)
        check_routes(config)
    if config.late_refusal_warning:
        warn(config.late_refusal_warning)
    metrics_token(config)
    Certificates.of(config.ingress_tls, "ingress_tls")
    trust = cluster_trusts(config)[0]
    for address in (*config.verifiers, *config.drafts):
        trust.require("a worker", host_of(address))
    return config


def _check_state_folders(config: RouterConfig) -> None:
    """An unwritable folder only costs the saved state, and a file in it cannot be replaced."""
    for option, name, kind in (
        ("routes_state_folder", config.routes_state_folder, output_kinds.ROUTES_STATE),
        ("guardrails_state_folder", config.guardrails_state_folder, output_kinds.GUARDRAILS_STATE),
    ):
        if name and (folder := expand_path(name)).is_dir() and os.access(folder, os.W_OK):
            check_output(option, folder, kind)


def _check_state(config: RouterConfig, warn: Callable[[str], None]) -> None:
    if config.state_redis:
        from paceline.router.state_server import check_state_server

        check_state_server(config)
    elif config.replicas > 1:
        raise state_required(f"replicas is {config.replicas}")
    if load_keys(config).tenants_with_budgets:
        from paceline.router.tenants.storage import durability_warning

        if warning := durability_warning(config):
            # A router that discovers its workers or has a remote Redis is replaced routinely, unlike a whole `serve`.
            if config.registry.selector or is_network_redis(former_redis_url(config)):
                raise InvalidRequest("api_keys_file", problem=warning)
            warn(warning)
