"""A local cluster that tests on different event loops can share, with helpers that poll its routers' status."""

import asyncio
import contextlib
import os
import signal
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import httpx
from paceline.local.child import ChildState, Restart
from paceline.local.cluster import ClusterSpec, LocalCluster

from tests.e2e.programs import paceline
from tests.support.http_clients import plain_http_client
from tests.support.waiting import PATIENCE_S, PATIENT_ROUTER, until

TAIL_LINES = 12
ENDLESS_TOKENS = 15_000
"""``max_tokens`` of requests that run until they are cancelled. A worker's KV cache holds four of them."""
PATIENT = (
    f"router.max_tokens_limit={ENDLESS_TOKENS}",
    *(f"router.{name}={value}" for name, value in PATIENT_ROUTER.items()),
)
"""Settings that allow very long outputs, with deadlines so generous that only a kill loses a round."""
KILLABLE = Restart(limit=50, backoff_s=0.1, backoff_max_s=0.5)


class HostedCluster:
    """A LocalCluster that runs on its own event loop in a thread. Create it with ``hosted_cluster``."""

    def __init__(self, spec: ClusterSpec) -> None:
        self.cluster = LocalCluster(spec)
        self.replicas = spec.routers
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="cluster")
        self._thread.start()

    def start(self) -> None:
        """Start all processes. Raises StartFailed."""
        self._run_blocking(self.cluster.start())

    def stop(self) -> None:
        """Stop all processes and the thread."""
        try:
            self._run_blocking(self.cluster.stop())
        finally:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join(PATIENCE_S)
            self._loop.close()

    @property
    def address(self) -> str:
        """The address of the gRPC frontend."""
        return self.cluster.grpc_address

    @property
    def http(self) -> str:
        """The URL of the HTTP frontend."""
        return self.cluster.http_url

    async def kill(self, name: str) -> None:
        """Send SIGKILL to a worker and wait for it to exit."""
        await self._run(self.cluster.kill(name))

    async def until_ready(self, name: str) -> None:
        """Wait for a killed worker to restart."""

        def is_ready() -> bool:
            state = self.cluster.processes[name].state
            assert state not in {ChildState.FAILED, ChildState.STOPPED}, f"{name}: {state.value}\n{self.log_tails()}"
            return state is ChildState.READY

        await until(is_ready, f"{name} to be ready", self.log_tails)

    async def drain(self, name: str) -> None:
        """Run `paceline drain` on a worker, and return when it is safe to stop."""
        worker, token = self.cluster.processes[name], ("--cluster-token-file", self.cluster.cluster_token_file)
        result = await paceline("drain", worker.address, *token, "--timeout", str(PATIENCE_S))
        assert (result.code, result.err.splitlines()[-1:]) == (0, ["sessions left: 0"]), result

    def worker_at(self, address: str) -> str:
        """Return the name of the worker at this address."""
        return next(name for name, info in self.cluster.processes.items() if info.address == address)

    def log_tails(self) -> str:
        """Return the end of every process's log, for failure messages."""
        return log_tails(self.cluster.log_dir)

    async def statuses(self, wanted: int | None = None) -> dict[int, dict[str, Any]]:
        """Return each replica's status by process id, once ``wanted`` replicas (by default all) have responded."""
        by_pid: dict[int, dict[str, Any]] = {}

        async def all_responded() -> bool:
            for _ in range(4 * self.replicas):  # the kernel assigns connections to replicas at random
                with contextlib.suppress(httpx.HTTPError):
                    status = await self.status()
                    if status["stats"]["connected"]:  # a new replica has no workers or counters yet
                        by_pid[status["pid"]] = status
            for pid in [pid for pid in by_pid if not is_alive(pid)]:
                del by_pid[pid]
            return len(by_pid) >= (wanted or self.replicas)

        await until(all_responded, "every replica to report its status", self.log_tails)
        return by_pid

    async def status(self) -> dict[str, Any]:
        """Return the status of whichever replica accepts a new connection."""
        async with plain_http_client(self.http) as client:
            body = (await client.get("/internal/status")).raise_for_status().json()
            assert isinstance(body, dict), body
            return body

    async def until_healthy(self) -> None:
        """Wait until every worker is ready and every replica is connected to all of them."""
        for name in self.cluster.processes:
            if name != "router":
                await self.until_ready(name)

        down: list[str] = []

        async def healthy() -> bool:
            down[:] = [
                f"{worker['address']} is down for replica {pid}: {worker['error']}"
                for pid, status in (await self.statuses()).items()
                for worker in status["stats"]["workers"]
                if not worker["up"]
            ]
            return not down

        await until(healthy, "every replica to have every worker", lambda: "\n".join([*down, self.log_tails()]))

    async def until_idle(self) -> None:
        """Wait until no replica has a request or a session."""

        async def idle() -> bool:
            all_stats = [status["stats"] for status in (await self.statuses()).values()]
            sessions = [worker["sessions"] for stats in all_stats for worker in stats["workers"]]
            return not any([stats["under_way"] + stats["waiting"] for stats in all_stats] + sessions)

        await until(idle, "no session to be left", self.log_tails)

    def _run_blocking[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(2 * PATIENCE_S)

    async def _run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(coroutine, self._loop))


@contextmanager
def hosted_cluster(spec: ClusterSpec) -> Iterator[HostedCluster]:
    """Start a cluster, and stop all of its processes on exit."""
    hosted = HostedCluster(spec)
    try:
        hosted.start()
        yield hosted
    finally:
        hosted.stop()


@asynccontextmanager
async def logs_on_failure(get_logs: Callable[[], str]) -> AsyncIterator[None]:
    """Attach the processes' logs to any exception that the block raises."""
    try:
        yield
    except Exception as error:
        error.add_note(get_logs())
        raise


def log_tails(folder: Path) -> str:
    """Return the last lines of every log in a folder."""
    parts = []
    for path in sorted(folder.glob("*.log")):
        lines = path.read_text(errors="replace").splitlines()[-TAIL_LINES:]
        parts.append("\n".join([f"--- the end of {path.name}", *lines]))
    return "\n".join(parts) or f"--- no logs in {folder}"


def is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def kill_process(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)
