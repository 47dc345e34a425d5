"""The responses that routers of 0.6.0 stored in the cache's Redis, for all API keys of a tenant.

Each has two keys of JSON: its output items, and everything else with all the input that led to it.
"""

import hashlib
import json
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any

from paceline.common.config.router import RouterConfig
from paceline.common.redis_client.client import Command, RedisClient
from paceline.common.runtime.threads.offload import offload
from paceline.common.types.errors import Unavailable
from paceline.router.http.storage.service import REDIS_BUDGET_S
from paceline.router.shared_state import CARRY_OVER, former_redis_url

_PARTS = ("output", "rest")


class FormerResponses:
    """That server may lose any key, so a response counts as missing while it is down."""

    def __init__(self, config: RouterConfig) -> None:
        self._url = former_redis_url(config)
        self._cluster_name = config.registry.name
        self._ttl_s = config.response_store.ttl_s
        self._client: RedisClient | None = None  # most routers never need it

    async def read(self, tenant: str, ids: Collection[str], *, only_output: bool) -> dict[str, dict[str, Any]]:
        """Renew and return the responses that exist, by id."""
        parts = _PARTS[:1] if only_output else _PARTS
        keys = {(one, part): self._key(tenant, part, one) for one in ids for part in parts}
        commands: list[Command] = [("GET", key) for key in keys.values()]
        replies = await self._execute([*commands, *(("EXPIRE", key, self._ttl_s) for key in keys.values())])
        values = {name: value for name, value in zip(keys, replies, strict=False) if value}
        whole = [one for one in ids if all((one, part) in values for part in parts)]

        def parse(one: str) -> dict[str, Any]:
            return {**json.loads(values.get((one, "rest"), "{}")), "output": json.loads(values[one, "output"])}

        num_bytes = sum(map(len, values.values()))
        return await offload(tenant, lambda: {one: parse(one) for one in whole}, num_bytes=num_bytes)

    async def delete(self, tenant: str, response_id: str) -> bool:
        return any(await self._execute([("UNLINK", self._key(tenant, part, response_id)) for part in _PARTS]))

    async def close(self) -> None:
        if self._client is not None:
            await self._client.close()

    async def _execute(self, commands: Sequence[Command]) -> list[Any]:
        if self._url and commands:
            self._client = self._client or RedisClient(self._url, budget_s=REDIS_BUDGET_S, purpose=CARRY_OVER)
            with suppress(Unavailable):
                return await self._client.execute_or_raise(commands)
        return []

    def _key(self, tenant: str, part: str, response_id: str) -> bytes:
        identity = json.dumps([self._cluster_name, tenant, f"{part}/{response_id}"]).encode()
        return b"paceline-responses:" + hashlib.sha256(identity).hexdigest().encode()
