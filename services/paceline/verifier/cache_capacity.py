"""Finds out how many tokens each cache tier of a verifier holds."""

import asyncio
import json
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from paceline.cache.prefixes.record import MEMORY
from paceline.cache.prefixes.segment_folder import METADATA_FILE
from paceline.common.config.verifier import CacheConfig
from paceline.common.redis_client.address import Address
from paceline.common.redis_client.discovery import capacity_bytes
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.workers import TierCapacity

FIRST_INTERVAL_S = 1.0  # by then, a new folder has its id
MAX_INTERVAL_S = 60.0  # an operator may change maxmemory, or add a shard
REDIS_TIMEOUT_S = 2.0


def folder_paths(config: CacheConfig) -> list[Path]:
    return [Path(os.path.expanduser(name)) for name in (config.folder, *config.more_folders) if name]


class CapacityMeter:
    """``token_bytes`` excludes checkpoints, so the figures are upper bounds for a model that has them."""

    def __init__(self, config: CacheConfig, memory_bytes: int, token_bytes: float) -> None:
        self._config = config
        self._token_bytes = token_bytes
        self._memory = self._capacity(MEMORY, "", memory_bytes)
        self._redis: list[TierCapacity] = []
        self._folders: list[TierCapacity] = []

    @property
    def capacities(self) -> tuple[TierCapacity, ...]:
        """Redis is missing until it has answered, or if it has no limit."""
        return self._memory, *self._redis, *self._folders

    async def measure(self, timeout_s: float) -> None:
        """A store that does not answer in time keeps its last capacity."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await asyncio.gather(self._measure_redis(), self._measure_folders())

    async def run(self) -> None:
        interval_s = FIRST_INTERVAL_S
        while True:
            await asyncio.sleep(interval_s)
            # Without a time limit, so that a folder that hangs holds only one thread.
            await asyncio.gather(self._measure_redis(), self._measure_folders())
            interval_s = min(2 * interval_s, MAX_INTERVAL_S)

    def close(self) -> None:
        pass

    async def _measure_redis(self) -> None:
        if self._config.redis:
            with suppress(InvalidRequest, OSError):  # the tier's state has the reason
                address = Address.parse(self._config.redis)
                num_bytes = await capacity_bytes(address, REDIS_TIMEOUT_S)
                self._redis = [self._capacity("redis", str(address), num_bytes)] if num_bytes else []

    async def _measure_folders(self) -> None:
        ids = await asyncio.to_thread(list, _folder_ids(self._config))
        self._folders = [self._capacity("folder", folder_id, self._config.folder_bytes) for folder_id in ids]

    def _capacity(self, tier: str, store_id: str, num_bytes: int) -> TierCapacity:
        return TierCapacity(tier, store_id, int(num_bytes / self._token_bytes))


def _folder_ids(config: CacheConfig) -> Iterator[str]:
    """One path may be a shared volume or each verifier's own disk, which only the folder's id tells."""
    for path in folder_paths(config):
        try:
            yield str(json.loads((path / METADATA_FILE).read_bytes())["id"])
        except OSError, ValueError, KeyError, TypeError:
            yield str(path)
