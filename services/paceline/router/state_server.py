"""The Redis server in which routers keep their state: ``router.state_redis``."""

from paceline.config.router import RouterConfig
from paceline.redis_client.client import RedisClient


def state_client(config: RouterConfig, purpose: str, budget_s: float) -> RedisClient:
    return RedisClient(config.state_redis, budget_s=budget_s, purpose=purpose, holds_state=True)
