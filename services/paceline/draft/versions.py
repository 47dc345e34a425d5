"""Loads and unloads the learner's versions while the worker serves. A version that fails costs only its own drafts."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from paceline.common.config.draft import DraftConfig
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.types.errors import InvalidRequest, PacelineError
from paceline.draft import room
from paceline.draft.assembly import OfferedDrafter, as_version, compilers_of, describe_version
from paceline.draft.engine_thread import EngineThread
from paceline.draft.merged_copy import delete_abandoned_copies
from paceline.draft.service import DraftService
from paceline.draft.version_kinds import Build, HiddenVersions, ModelVersions, expected_size
from paceline.drafters.versions.folder import LearningFolder, checksum
from paceline.drafters.versions.state import LearningState, Version
from paceline.engine.loader.checkpoint.adapter import is_adapter

if TYPE_CHECKING:
    from paceline.engine.grammar import Grammars

log = logging.getLogger(__name__)

INTERVAL_S = 0.5
FIRST_RETRY_S, MAX_RETRY_S = 10.0, 3600.0


class VersionLoader:
    """A runner. ``thread`` is the worker's engine thread, and ``compilers`` gets the versions' grammar compilers."""

    def __init__(
        self,
        config: DraftConfig,
        offered: list[OfferedDrafter],
        service: DraftService,
        thread: EngineThread,
        compilers: dict[str, Grammars],
        *,
        free_bytes: Callable[[str], int] = room.free_bytes,
    ) -> None:
        self._config = config
        self._folder = LearningFolder(config.learn_folder)
        self._offered = offered
        self._service = service
        self._thread = thread
        self._compilers = compilers
        self._free_bytes = free_bytes
        self._tasks: dict[str, asyncio.Task[None]] = {}  # this and the next: by model id
        self._loaded: dict[str, ExitStack] = {}  # belongs to the engine thread
        self._loading = asyncio.Lock()  # a merge takes as much memory as the model

    def shortage(self) -> str:
        """Say why a serving version and a canary will not both fit; empty if they will. Blocks."""
        size = expected_size(self._config, self._offered)
        return size.shortage(self._free_bytes(size.device), room.MAX_LOADED) if size else ""

    async def run(self) -> None:
        warn = RateLimitedLogger(log)
        await asyncio.to_thread(delete_abandoned_copies)
        async with asyncio.TaskGroup() as group:
            while True:
                try:
                    state = await asyncio.to_thread(self._folder.read)
                except InvalidRequest as error:
                    warn("keeping the loaded versions: %s", error)
                else:
                    await self._follow(state, group)
                await asyncio.sleep(INTERVAL_S)

    def close(self) -> None:
        pass

    async def _follow(self, state: LearningState, group: asyncio.TaskGroup) -> None:
        """Withdrawn versions go first, to make room. The serving one is loaded before the canary."""
        for name in self._tasks.keys() - {version.model_id for version in state.live}:
            self._tasks[name].cancel()
            await asyncio.wait([self._tasks.pop(name)])
            await self._release(name)
        target = self._config.hidden.target or self._config.target or state.model
        for version in reversed(state.live):
            if version.model_id not in self._tasks:
                self._tasks[version.model_id] = group.create_task(self._keep_serving(version, target))

    async def _keep_serving(self, version: Version, target: str) -> None:
        retry_s = FIRST_RETRY_S
        # A task that ends as cancelled keeps its frames, and so the model.
        with suppress(asyncio.CancelledError):
            while True:
                try:
                    await self._serve(version, target)
                except Exception as error:  # it costs only this version's drafts
                    message = f"cannot serve {version.model_id}, and will try again in {retry_s:g} s: {error}"
                    log.warning("%s", message, exc_info=not isinstance(error, PacelineError))
                await self._release(version.model_id)
                await asyncio.sleep(retry_s)
                retry_s = min(MAX_RETRY_S, 4 * retry_s)  # each attempt holds up the other drafters

    async def _serve(self, version: Version, target: str) -> None:
        folder = self._folder.versions / version.model_id
        async with self._loading:
            started_at = time.monotonic()
            kind = await asyncio.to_thread(self._inspect, version, folder, target)
            await self._thread.run(partial(self._cache_tokens, kind.size))  # preparing it takes memory too
            async with kind.prepared(folder) as build:
                entry = await self._thread.load(partial(self._load, version.model_id, kind.size, build))
        duration_s = time.monotonic() - started_at
        log.info("loaded %s in %.1f s, with a cache of %d tokens", version.model_id, duration_s, entry.kv_tokens)
        compilers = compilers_of([entry])
        self._compilers.update(compilers)
        try:
            await self._service.serve_version(entry.drafter, describe_version(self._config, entry), self._thread)
        finally:
            for name in compilers:
                del self._compilers[name]

    async def _release(self, model_id: str) -> None:
        try:
            await self._thread.load(partial(self._unload, model_id))
        except Exception:
            log.exception("cannot free the memory of %s", model_id)

    def _inspect(self, version: Version, folder: Path, target: str) -> ModelVersions | HiddenVersions:
        if (found := checksum(folder)) != version.checksum:
            raise InvalidRequest("checksum", expected=version.checksum, got=found)
        if is_adapter(folder):
            return ModelVersions(self._config, self._offered)
        return HiddenVersions(self._config, target, folder)

    def _cache_tokens(self, size: room.VersionSize) -> int:
        return size.cache_tokens(self._free_bytes(size.device), len(self._loaded))

    def _load(self, model_id: str, size: room.VersionSize, build: Build) -> OfferedDrafter:
        tokens = self._cache_tokens(size)
        unload = self._loaded[model_id] = ExitStack()
        return as_version(self._config, self._offered, build(tokens, unload))

    def _unload(self, model_id: str) -> None:
        if model_id in self._loaded:
            self._loaded.pop(model_id).close()
            room.return_memory()
