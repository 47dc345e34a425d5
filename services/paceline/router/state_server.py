"""The Redis server in which routers keep their state: ``router.state_redis``."""

from paceline.common.config.router import RouterConfig
from paceline.common.redis_client.address import Address, ServerRejectedError
from paceline.common.redis_client.client import DISCOVERY_TIMEOUT_S, RedisClient
from paceline.common.redis_client.discovery import ServerInfo, discover, require_no_eviction, run_blocking
from paceline.common.types.errors import InvalidRequest

_SETTING = "state_redis"


def state_client(config: RouterConfig, purpose: str, budget_s: float) -> RedisClient:
    return RedisClient(config.state_redis, budget_s=budget_s, purpose=purpose, holds_state=True)


def check_state_server(config: RouterConfig) -> None:
    """Raise InvalidRequest if the server could lose state. Blocks.

    A server that does not answer passes, since it may only be starting. Each client checks again when it connects.
    """
    address = Address.parse(config.state_redis, _SETTING)
    try:
        server = _inspect(address)
        if server is not None:
            require_no_eviction(server)
    except ServerRejectedError as error:
        raise InvalidRequest(_SETTING, problem=f"{address}: {error}") from None
    if config.affinity_redis and _is_the_cache(config, address, server):
        problem = f"{address} is also the cache's server (affinity_redis), whose entries would fill it"
        raise InvalidRequest(_SETTING, problem=problem, hint="use a separate server; another database is not enough")


def _is_the_cache(config: RouterConfig, address: Address, server: ServerInfo | None) -> bool:
    try:
        cache_address = Address.parse(config.affinity_redis)
        if str(cache_address) == str(address):
            return True
        cache = _inspect(cache_address)
    except InvalidRequest, ServerRejectedError:  # the router reports that, and runs without it
        return False
    return server is not None and cache is not None and server.run_id == cache.run_id != ""


def _inspect(address: Address) -> ServerInfo | None:
    """Return None if the server does not answer. Raises ServerRejectedError."""
    try:
        return run_blocking(discover(address, DISCOVERY_TIMEOUT_S))
    except ServerRejectedError:
        raise
    except OSError:
        return None
