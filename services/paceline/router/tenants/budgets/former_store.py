"""Carries usage over from the Redis server in which routers up to 0.6.0 kept it."""

from paceline.common.config.router import RouterConfig
from paceline.common.redis_client.client import RedisClient
from paceline.router.shared_state import CARRY_OVER, cluster_trusts, former_redis_url
from paceline.router.tenants.budgets.ledger import current_periods
from paceline.router.tenants.budgets.redis_store import RedisCounters, budget_namespace
from paceline.router.tenants.budgets.stores import Counters

RECHECK_INTERVAL_S = 30.0  # during a rolling upgrade, an old router may still serve a tenant for the first time


def former_stores(config: RouterConfig) -> list[FormerCounters]:
    """Return a store for each namespace that a release has used. 0.2.0 derived its own from the cluster token."""
    if not (url := former_redis_url(config)):
        return []
    client = RedisClient(url, budget_s=config.budget_timeout_s, purpose=CARRY_OVER)
    subject = f"budgets {config.registry.name}".encode()
    by_token = [trust.signature(subject)[:16].decode() for trust in cluster_trusts(config)]
    return [FormerCounters(RedisCounters(client, namespace)) for namespace in (budget_namespace(config), *by_token)]


class FormerCounters:
    """Takes part in exchanges only for the tenants that it already has usage of.

    Old and new routers thus see each other's usage during an upgrade and after a rollback, and the server drops out of
    use when the month ends. Its failures are not reported, because no new usage depends on it.
    """

    name = "former redis"

    def __init__(self, counters: RedisCounters) -> None:
        self._counters = counters
        self._month = ""
        self._has_usage: set[str] = set()  # tenants, in that month
        self._next_check_at: dict[str, float] = {}  # by tenant

    async def exchange(self, counters: Counters, now: float) -> Counters:
        month, _ = current_periods(now)["month"]
        if month != self._month:
            self._month, self._has_usage = month, set()
        asked = {
            account: values if account.tenant in self._has_usage else {}
            for account, values in counters.items()
            if account.tenant in self._has_usage or now >= self._next_check_at.get(account.tenant, now)
        }
        if not asked or (held := await self._counters.exchange(asked, now)) is None:
            return {}
        tenants = {account.tenant for account in held}
        found = {account.tenant for account, values in held.items() if values}
        self._has_usage -= tenants
        self._has_usage |= found
        self._next_check_at |= dict.fromkeys(tenants - found, now + RECHECK_INTERVAL_S)
        return {account: values for account, values in held.items() if account.tenant in found}

    async def close(self) -> None:
        await self._counters.close()
