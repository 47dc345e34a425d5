"""The shared cache tiers of a local cluster: a managed or external Redis server, and a folder.

An unusable tier is reported once and the cluster runs without it. Each verifier still has its memory tier.
"""

import asyncio
import os
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from pydantic import Field

from paceline.common.config.base import StrictConfig
from paceline.common.redis_client.local_server import LocalRedisServer, find_program
from paceline.common.types.errors import InvalidRequest, Unavailable
from paceline.engine.loader.cache_folder import cache_root
from paceline.local.child import ChildState, Observer, Restart
from paceline.local.managed_redis import ManagedRedis

NAME = "cache"
OWN = "own"
CHECK_TIMEOUT_S = 2.0
MAX_FOLDER_BYTES = 16 << 30
MAX_GPU_FOLDER_BYTES = 128 << 30  # this and the next: for vLLM on GPUs, whose models take far more for each token
MAX_GPU_REDIS_BYTES = 64 << 30
REDIS_BYTES = 1 << 30
_MEMORY_DIVISOR = 8
MIN_FOLDER_BYTES = 256 << 20
_DISK_DIVISOR = 4  # by default the folder takes at most a quarter of the free disk space


class CacheSection(StrictConfig):
    """Cache tiers that the workers share: KV blocks of prefixes, and earlier completions to use as drafts."""

    redis: str = OWN
    """Redis server. `own` starts one with the cluster. A redis://, rediss://, redis+sentinel:// or unix:// URL, with
    user and password, selects an existing one. Empty disables it."""
    redis_bytes: int = Field(REDIS_BYTES, ge=1 << 24)
    """Memory limit of the server that `own` starts. With vLLM on GPUs, the default is an eighth of the free memory,
    from 1 to 64 GiB."""
    folder: str = Field(default_factory=lambda: str(cache_root() / "prefixes"))
    """Folder of the disk tier, which persists across runs. Empty disables it."""
    folder_bytes: int | None = Field(None, ge=1 << 26)
    """Size limit of the folder. Defaults to a quarter of the free disk space, up to 16 GiB, or up to 128 GiB with vLLM
    on GPUs."""


def gpu_redis_bytes(available: int) -> int:
    return min(max(REDIS_BYTES, available // _MEMORY_DIVISOR), MAX_GPU_REDIS_BYTES)


def default_folder_bytes(path: str, max_bytes: int = MAX_FOLDER_BYTES) -> int:
    """Return the default size limit of a cache folder, which need not exist yet. Raises OSError if it is unusable."""
    folder = Path(os.path.expanduser(path)).absolute()
    existing = next(parent for parent in (folder, *folder.parents) if parent.exists())
    if not existing.is_dir() or not os.access(existing, os.W_OK | os.X_OK):
        raise PermissionError(f"{folder}: expected a folder with write permission")
    files = os.scandir(folder) if existing == folder else ()
    used_bytes = sum(entry.stat().st_size for entry in files if entry.is_file(follow_symlinks=False))
    budget = min(max_bytes, (used_bytes + shutil.disk_usage(existing).free) // _DISK_DIVISOR)
    if budget < MIN_FOLDER_BYTES:
        raise OSError(f"{folder}: expected {_DISK_DIVISOR * MIN_FOLDER_BYTES >> 20} MiB free on its disk, got less")
    return budget


class SharedCache:
    """Provides the tiers of a ``CacheSection`` from ``start`` until ``stop``.

    Args:
        free_cpus: the number of CPUs that no worker uses.
        restart: the restart policy of the managed server.
        observe: receives warnings and the managed server's state changes, as for a child process.
    """

    def __init__(self, section: CacheSection, *, free_cpus: int, restart: Restart, observe: Observer) -> None:
        self.redis_url = ""  # empty before the start, or without a server
        self._section = section
        self._free_cpus = free_cpus
        self._restart = restart
        self._observe = observe
        self._folder_bytes = 0  # 0 means that no folder is used
        self._server: ManagedRedis | None = None
        self._check: asyncio.Task[None] | None = None

    async def start(self, *, on_gpus: bool = False) -> None:
        """Return once the locations are known. The server is launched or checked in the background."""
        section = self._section
        if section.folder:
            try:
                max_bytes = MAX_GPU_FOLDER_BYTES if on_gpus else MAX_FOLDER_BYTES
                default_bytes = await asyncio.to_thread(default_folder_bytes, section.folder, max_bytes)
                self._folder_bytes = section.folder_bytes or default_bytes
            except OSError as error:
                self._warn(f"continuing without a cache folder: {error}")
        if section.redis == OWN:
            try:
                program = await asyncio.to_thread(find_program)
            except Unavailable as error:
                self._warn(f"continuing without Redis: {error}")
                return
            server = LocalRedisServer(program, max_bytes=section.redis_bytes, free_cpus=self._free_cpus)
            self._server = ManagedRedis(NAME, server, self._restart, self._observe)
            self.redis_url = server.url
        elif section.redis:
            self.redis_url = section.redis
            self._check = asyncio.create_task(self._check_external(section.redis), name=NAME)

    def defaults(self, service: str) -> Mapping[str, Any]:
        """Return the settings that point a service at these tiers."""
        if service == "draft":
            return {"continuation.redis": self.redis_url}
        if service == "router":
            return {"affinity_redis": self.redis_url}
        folder = {"cache.folder": self._section.folder, "cache.folder_bytes": self._folder_bytes}
        return {"cache.redis": self.redis_url, **(folder if self._folder_bytes else {})}

    def prepare_to_stop(self) -> None:
        """End restarts."""
        if self._check is not None:
            self._check.cancel()
        if self._server is not None:
            self._server.prepare_to_stop()

    async def stop(self) -> None:
        self.prepare_to_stop()
        if self._check is not None:
            await asyncio.gather(self._check, return_exceptions=True)
        if self._server is not None:
            await self._server.stop()
            self._server = None

    def kill_now(self) -> None:
        self.prepare_to_stop()
        if self._server is not None:
            self._server.kill_now()

    async def _check_external(self, url: str) -> None:
        """Report an external server's problems. Workers retry on their own, so they notice when it recovers."""
        # redis-py is slow to import, which must not delay the start of the workers.
        from paceline.common.redis_client.address import Address  # noqa: PLC0415
        from paceline.common.redis_client.discovery import discover  # noqa: PLC0415

        try:
            address = Address.parse(url)
            server = await discover(address, CHECK_TIMEOUT_S)
        except InvalidRequest as error:
            self._warn(f"{str(error).removeprefix('cache: ')}; continuing without Redis")
        except OSError as error:
            self._warn(f"{address}: {str(error) or 'timed out'}; workers will keep retrying")
        else:
            for warning in server.warnings:
                self._warn(f"{address}: {warning}")

    def _warn(self, message: str) -> None:
        self._observe(NAME, ChildState.STARTING, f"{NAME}: {message}")
