"""Supervises a Redis server of a local cluster, under the same restart policy as the workers."""

import asyncio
import os
import time
from contextlib import suppress
from pathlib import Path

from paceline.common.redis_client.local_server import LocalRedisServer
from paceline.common.runtime.machine.folders import restore_private_folder
from paceline.common.types.errors import Unavailable
from paceline.local.child import ChildState, Observer, Restart
from paceline.local.run_folder import CHECK_INTERVAL_S


class ManagedRedis:
    """Launches the server in the background, and reports its state changes to ``observe`` as a child process does."""

    def __init__(self, name: str, server: LocalRedisServer, restart: Restart, observe: Observer) -> None:
        self.url = server.url
        self.failure = ""  # why it will not be restarted
        self._name = name
        self._server = server
        self._socket = Path(server.url.removeprefix("unix://"))
        self._restart = restart
        self._observe = observe
        self._task = asyncio.create_task(self._supervise(), name=name)

    def prepare_to_stop(self) -> None:
        """End restarts."""
        self._task.cancel()

    async def stop(self) -> None:
        self.prepare_to_stop()
        await asyncio.gather(self._task, return_exceptions=True)
        await self._server.stop()
        self._observe(self._name, ChildState.STOPPED, "")

    def kill_now(self) -> None:
        self.prepare_to_stop()
        self._server.kill_now()

    async def _supervise(self) -> None:
        num_restarts = 0
        while True:
            self._observe(self._name, ChildState.STARTING, "")
            started_at = time.monotonic()
            try:
                restore_private_folder(self._socket.parent)
                await self._server.launch()
                self._observe(self._name, ChildState.READY, self.url)
                reason = await self._wait_until_lost()
            except (Unavailable, OSError) as error:
                reason = " ".join(str(error).split())
            num_restarts = 0 if time.monotonic() - started_at >= self._restart.healthy_s else num_restarts
            if num_restarts >= self._restart.limit:
                self.failure = reason
                self._observe(self._name, ChildState.FAILED, reason)
                return
            self._observe(self._name, ChildState.RESTARTING, reason)
            await asyncio.sleep(self._restart.pause_s(num_restarts))
            num_restarts += 1

    async def _wait_until_lost(self) -> str:
        """A server without its socket file accepts no new client, so it is ended if it can be restarted."""
        while await asyncio.to_thread(os.path.exists, self._socket) or not self._restart.limit:
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_INTERVAL_S):
                    await self._server.ended()
                return "the server exited"
        self._server.kill_now()
        await self._server.ended()
        return "its socket was deleted"
