"""What the workers of a cluster keep for each other, and where: a Redis server, its own or another's, and a folder.

Whatever is wrong with these is told once. The cluster goes on without them, each verifier with its own memory.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from pydantic import Field

from paceline.config.base import StrictConfig
from paceline.engine.loader.models import cache_root
from paceline.local.child import ChildState, Observer, Restart
from paceline.redis_client.local_server import LocalRedisServer, find_program
from paceline.types.errors import InvalidRequest, Unavailable

NAME = "cache"
OWN = "own"
LOOK_S = 2.0
MOST_BYTES, LEAST_BYTES = 16 << 30, 1 << 28
_SHARE = 4  # of what is free on a disk, the part that is taken


class CacheSection(StrictConfig):
    """Where the workers of a cluster keep what others may use again: computed prefixes, and answers as drafts."""

    redis: str = OWN
    """A server: `own` starts one that goes with the cluster, redis://, rediss:// or unix:// names another, with user
    and password; empty for none."""
    redis_bytes: int = Field(1 << 30, ge=1 << 24)
    """What a server of its own may keep."""
    folder: str = Field(default_factory=lambda: str(cache_root() / "prefixes"))
    """A folder, which is there for later clusters too; empty for none."""
    folder_bytes: int | None = Field(None, ge=1 << 26)
    """Size of the folder, at most; by default 16 GiB, or a quarter of what the disk has left if that is less."""


def budget_of(path: str) -> int:
    """How large a folder may become by default, in bytes, whether it is there yet or not.

    Raises OSError, which says what is wrong, if nothing can be kept there.
    """
    folder = Path(os.path.expanduser(path)).absolute()
    existing = next(each for each in (folder, *folder.parents) if each.exists())
    if not existing.is_dir() or not os.access(existing, os.W_OK | os.X_OK):
        raise PermissionError(f"{folder}: expected a folder that may be written to")
    files = os.scandir(folder) if existing == folder else ()
    held = sum(entry.stat().st_size for entry in files if entry.is_file(follow_symlinks=False))
    budget = min(MOST_BYTES, (held + shutil.disk_usage(existing).free) // _SHARE)
    if budget < LEAST_BYTES:
        raise OSError(f"{folder}: expected {_SHARE * LEAST_BYTES >> 20} MiB free on its disk, got less")
    return budget


class Keeping:
    """Runs from ``start`` to ``stop``.

    Args:
        free_cpus: those no worker computes on.
        restart: of its own server.
        observe: told of that as of a child process, and of warnings.
    """

    def __init__(self, section: CacheSection, *, free_cpus: int, restart: Restart, observe: Observer) -> None:
        self.redis = ""
        """URL of the server, once started; empty if there is none."""
        self._section, self._free_cpus, self._restart, self._observe = section, free_cpus, restart, observe
        self._folder_bytes = 0  # none is used
        self._server: LocalRedisServer | None = None
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Returns as soon as it is known where things are kept: a server of its own starts meanwhile, and another's is
        looked at."""
        section = self._section
        if section.folder:
            await self._find_folder(section.folder)
        if section.redis == OWN:
            try:
                program = await asyncio.to_thread(find_program)
            except Unavailable as error:
                self._warn(f"prefixes and answers are kept in no server: {error}")
                return
            self._server = LocalRedisServer(program, max_bytes=section.redis_bytes, free_cpus=self._free_cpus)
            self.redis = self._server.url
            self._task = asyncio.create_task(self._keep_running(self._server), name=NAME)
        elif section.redis:
            self.redis = section.redis
            self._task = asyncio.create_task(self._look_at(section.redis), name=NAME)

    def defaults(self, service: str) -> Mapping[str, Any]:
        """What follows for a service's configuration."""
        if service == "draft":
            return {"continuation.redis": self.redis}
        if service == "router":
            return {"affinity_redis": self.redis}
        folder = {"cache.folder": self._section.folder, "cache.folder_bytes": self._folder_bytes}
        return {"cache.redis": self.redis, **(folder if self._folder_bytes else {})}

    async def stop(self) -> None:
        """Of a server of its own nothing is left."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        if self._server is not None:
            await self._server.stop()
            self._server = None
            self._observe(NAME, ChildState.STOPPED, "")

    def kill_now(self) -> None:
        """Without waiting."""
        if self._task is not None:
            self._task.cancel()
        if self._server is not None:
            self._server.kill_now()

    async def _find_folder(self, folder: str) -> None:
        try:
            budget = await asyncio.to_thread(budget_of, folder)
        except OSError as error:
            self._warn(f"prefixes are kept in no folder: {error}")
        else:
            self._folder_bytes = self._section.folder_bytes or budget

    async def _keep_running(self, server: LocalRedisServer) -> None:
        """Start it, and again when it ends, as often in a row as workers are."""
        row = 0
        while True:
            self._observe(NAME, ChildState.STARTING, "")
            since = time.monotonic()
            try:
                await server.launch()
                self._observe(NAME, ChildState.READY, server.url)
                await server.ended()
                why = "it ended"
            except Unavailable as error:
                why = " ".join(str(error).split())
            row = 0 if time.monotonic() - since >= self._restart.healthy_s else row
            if row >= self._restart.limit:
                self._observe(NAME, ChildState.FAILED, why)
                return
            self._observe(NAME, ChildState.RESTARTING, why)
            await asyncio.sleep(self._restart.pause_s(row))
            row += 1

    async def _look_at(self, url: str) -> None:
        """Say what is wrong with another's server; workers find out when it is better."""
        # redis-py takes a while to import, which workers that are to be started shouldn't wait for.
        from paceline.redis_client.address import Address  # noqa: PLC0415
        from paceline.redis_client.discovery import discover  # noqa: PLC0415

        try:
            address = Address.parse(url)
            view = await asyncio.to_thread(discover, [address], time.monotonic() + LOOK_S)
        except InvalidRequest as error:
            self._warn(f"{str(error).removeprefix('cache: ')}; prefixes and answers are kept in no server")
        except OSError as error:
            self._warn(f"{address}: {str(error) or 'no answer in time'}; it is used once it can be")
        else:
            for warning in view.warnings:
                self._warn(f"{address}: {warning}")

    def _warn(self, words: str) -> None:
        self._observe(NAME, ChildState.STARTING, f"{NAME}: {words}")
