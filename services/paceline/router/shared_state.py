"""Locates the state that routers share: a folder on each machine, and Redis across machines."""

import hashlib
import os
from pathlib import Path

from paceline.common.config.router import RouterConfig
from paceline.common.runtime.rpc.trust import Trust, read_token
from paceline.common.types.errors import InvalidRequest
from paceline.engine.loader.cache_folder import cache_root

CARRY_OVER = "carry-over"  # the purpose of a client for ``former_redis_url``


def former_redis_url(config: RouterConfig) -> str:
    """Return the server in which routers up to 0.6.0 kept their state, which may evict it."""
    return config.registry.redis or config.affinity_redis


def is_network_redis(url: str) -> bool:
    """A server on a Unix socket, such as that of `paceline serve`, is taken to start and end with its routers."""
    return bool(url) and not url.startswith("unix:")


def state_required(cause: str) -> InvalidRequest:
    return InvalidRequest(
        "state_redis",
        problem=f"{cause}, and several routers need it to share conversations, rate limits and budgets",
        hint="name a Redis server with the maxmemory-policy noeviction, other than the cache's",
    )


def cluster_trusts(config: RouterConfig) -> list[Trust]:
    """Return the credentials under which state is kept in Redis: the current ones, then any previous token."""
    previous = read_token(config.previous_cluster_token_file, "previous_cluster_token_file")
    return [Trust.of(config), *([Trust(previous)] if previous else [])]


def local_folder(config: RouterConfig, feature: str, *, configured: str, source_file: str) -> Path:
    """Return the ``configured`` folder, or else a default that is unique to the cluster and the feature's file."""
    if configured:
        return Path(os.path.expanduser(configured))
    identity = os.fsencode(f"{config.registry.name} {os.path.abspath(source_file)}")
    return cache_root() / feature / hashlib.sha256(identity).hexdigest()[:16]
