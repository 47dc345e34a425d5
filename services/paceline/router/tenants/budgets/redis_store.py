"""Usage counters in Redis: one sorted set per account, because ZADD GT is an atomic maximum."""

import os
from typing import Any

from paceline.common.config.router import RouterConfig
from paceline.common.redis_client.client import Command, RedisClient
from paceline.router.tenants.budgets.stores import RETENTION_S, Account, Counters, is_counter

NAMESPACE_VARIABLE = "PACELINE_BUDGET_NAMESPACE"


def budget_namespace(config: RouterConfig) -> str:
    return config.budget_namespace or os.environ.get(NAMESPACE_VARIABLE) or config.registry.name


class RedisCounters:
    name = "redis"

    def __init__(self, client: RedisClient, namespace: str) -> None:
        self._client = client
        self._prefix = b"paceline-budgets:" + os.fsencode(namespace)

    async def exchange(self, counters: Counters, now: float) -> Counters | None:
        await self._client.start()
        by_tenant: dict[str, list[Account]] = {}
        for account in counters:
            by_tenant.setdefault(account.tenant, []).append(account)
        sequences = [self._commands(accounts, counters) for accounts in by_tenant.values()]
        held: dict[Account, dict[str, int]] = {}
        for accounts, replies in zip(by_tenant.values(), await self._client.execute_in_order(sequences), strict=True):
            if None in replies:
                return None
            held.update(zip(accounts, map(_parse, replies[-len(accounts) :]), strict=True))
        return held

    async def close(self) -> None:
        await self._client.close()

    def _commands(self, accounts: list[Account], counters: Counters) -> list[Command]:
        """Write and then read one tenant's accounts, of which the day's is the first.

        A month's charge is written before, and read after, the day's record that its reservation has ended.
        """
        commands: list[Command] = []
        for account in reversed(accounts):
            if values := counters[account]:
                scores = (part for name, value in values.items() for part in (value, name))
                commands.append(("ZADD", self._key(account), "GT", *scores))
                commands.append(("EXPIRE", self._key(account), RETENTION_S))
        return commands + [("ZRANGE", self._key(account), 0, -1, "WITHSCORES") for account in accounts]

    def _key(self, account: Account) -> bytes:
        return self._prefix + f":{account.tenant}:{account.period}".encode()


def _parse(reply: list[Any]) -> dict[str, int]:
    """RESP3 replies with pairs, and RESP2 with a flat list. Members that no router wrote are left out."""
    flat = [part for item in reply for part in ((item,) if isinstance(item, bytes) else item)]
    pairs = ((os.fsdecode(name), float(value)) for name, value in zip(flat[::2], flat[1::2], strict=True))
    return {name: int(score) for name, score in pairs if score.is_integer() and is_counter(name, int(score))}
