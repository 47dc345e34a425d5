"""Loads and unloads the learner's versions while the worker serves. A version that fails costs only its own drafts."""

from __future__ import annotations

import asyncio
import gc
import logging
import time
from functools import partial
from typing import TYPE_CHECKING

from paceline.config.draft import DraftConfig
from paceline.draft.assembly import OfferedDrafter, assemble_version, compilers_of, describe_version
from paceline.draft.service import DraftService
from paceline.engine.loader import resolver
from paceline.learning.folder import LearningFolder, checksum
from paceline.learning.state import Version
from paceline.runtime.compute import ComputeThread
from paceline.runtime.rate_limited_log import RateLimitedLogger
from paceline.types.errors import InvalidRequest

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
        thread: ComputeThread,
        compilers: dict[str, Grammars],
    ) -> None:
        self._config = config
        self._folder = LearningFolder(config.learn_folder)
        self._offered = offered
        self._service = service
        self._thread = thread
        self._compilers = compilers

    async def run(self) -> None:
        tasks: dict[str, asyncio.Task[None]] = {}
        warn = RateLimitedLogger(log)
        async with asyncio.TaskGroup() as group:
            while True:
                try:
                    state = await asyncio.to_thread(self._folder.read)
                except InvalidRequest as error:
                    warn("keeping the loaded versions: %s", error)
                else:
                    live = {version.model_id: version for version in state.live}
                    target = self._config.hidden.target or self._config.target or state.model
                    for name in tasks.keys() - live.keys():
                        tasks.pop(name).cancel()
                    for name in live.keys() - tasks.keys():
                        tasks[name] = group.create_task(self._keep_serving(live[name], target))
                await asyncio.sleep(INTERVAL_S)

    def close(self) -> None:
        pass

    async def _keep_serving(self, version: Version, target: str) -> None:
        retry_s = FIRST_RETRY_S
        while True:
            try:
                await self._serve(version, target)
            except Exception:
                log.exception("cannot serve %s; trying again in %g s", version.model_id, retry_s)
            await asyncio.sleep(retry_s)
            retry_s = min(MAX_RETRY_S, 4 * retry_s)  # each attempt holds up the other drafters

    async def _serve(self, version: Version, target: str) -> None:
        folder, started_at = self._folder.versions / version.model_id, time.monotonic()
        if (found := await asyncio.to_thread(checksum, folder)) != version.checksum:
            raise InvalidRequest("checksum", expected=version.checksum, got=found)
        await asyncio.to_thread(resolver.resolve, target)  # a download would hold up the engine thread's drafts
        await self._thread.run(gc.collect)  # reference cycles keep the GPU memory of unloaded versions
        entry = await self._thread.run(partial(assemble_version, self._config, self._offered, folder, target))
        log.info("loaded %s in %.1f s", version.model_id, time.monotonic() - started_at)
        compilers = compilers_of([entry])
        self._compilers.update(compilers)
        try:
            await self._service.serve_version(entry.drafter, describe_version(self._config, entry), self._thread)
        finally:
            for name in compilers:
                del self._compilers[name]
