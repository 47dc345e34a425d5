"""SIGTERM to one replica, to Ray's other processes, and to all processes of a router at once."""

import asyncio
import os
import re
import signal
from collections.abc import Iterable
from contextlib import closing, suppress
from pathlib import Path

import grpc
import httpx
import psutil
import pytest
from paceline.common.runtime.machine.ports import Reservation

from tests.support.waiting import FOREVER_S, bounded, running, until
from tests.unit.router.ingress_kit import counting_verifier
from tests.unit.router.test_host_process import (
    STREAMS,
    Host,
    drain,
    generate,
    hosted,
    leftovers,
    log_text,
    ray_processes,
    read_ready_line,
    serving_pid,
    starting,
)

pytestmark = pytest.mark.e2e

SETTINGS = ("grpc_port=0", "http_port=0", f"drain_timeout_s={FOREVER_S}")


def terminate(pids: Iterable[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)


async def begin_streams(host: Host) -> asyncio.Future[list[grpc.StatusCode]]:
    """Return their outcomes. They run until the verifier is set to finish."""
    first_tokens: list[int] = []
    outcomes = asyncio.gather(*(drain(host.ready.address, first_tokens) for _ in range(STREAMS)))
    await until(lambda: len(first_tokens) == STREAMS, "every stream to have begun")
    return outcomes


async def until_replaced(host: Host) -> None:
    async def new_replica_responds() -> bool:
        with suppress(httpx.TransportError):
            return await serving_pid(host.ready.http) not in host.ready.pids
        return False

    await until(new_replica_responds, "a replacement replica", lambda: log_text(host))


async def until_draining(host: Host, num_replicas: int) -> None:
    await until(lambda: log_text(host).count("received SIGTERM") == num_replicas, "the drain", lambda: log_text(host))


@pytest.mark.parametrize("num_replicas", [1, 2])
async def test_a_terminated_replica_is_replaced_while_it_drains(tmp_path: Path, num_replicas: int) -> None:
    async with (
        counting_verifier() as (worker, verifier),
        hosted(tmp_path / "stderr", f"verifiers=[{worker}]", f"replicas={num_replicas}", *SETTINGS) as host,
    ):
        victim, *others = host.ready.pids
        outcomes = await begin_streams(host)
        terminate([victim])
        await until_draining(host, 1)
        terminate([victim])  # a repetition does not cut the drain short
        await until_replaced(host)
        assert running(victim)
        verifier.finishing = True
        assert set(await bounded(outcomes)) == {grpc.StatusCode.OK}
        verifier.finishing = False
        await until(lambda: not running(victim), "the drained replica to exit")
        assert all(map(running, others))
        assert [token async for token in generate(host.ready.address, 2)] == [3, 4]
        terminate([host.process.pid])
        output, _ = await bounded(host.process.communicate())
        assert b"worker died" not in output  # Ray's report of a crash
        assert "Traceback" not in log_text(host)


async def test_rays_other_processes_ignore_it_and_all_processes_at_once_lose_nothing(tmp_path: Path) -> None:
    async with (
        counting_verifier() as (worker, verifier),
        hosted(tmp_path / "stderr", f"verifiers=[{worker}]", "replicas=2", *SETTINGS) as host,
    ):
        ray_folder = host.ray_folder
        descendants = [child.pid for child in psutil.Process(host.process.pid).children(recursive=True)]
        others = {*descendants, *ray_processes(ray_folder)} - set(host.ready.pids)
        terminate(others)
        outcomes = await begin_streams(host)
        assert all(map(running, host.ready.pids))
        terminate([*host.ready.pids, *others, host.process.pid])
        await until_draining(host, 2)
        verifier.finishing = True
        assert set(await bounded(outcomes)) == {grpc.StatusCode.OK}
        assert await bounded(host.process.wait()) == 0
        assert leftovers(ray_folder) == []
        assert "Traceback" not in log_text(host)


async def test_a_replica_that_is_terminated_while_it_starts_is_replaced(tmp_path: Path) -> None:
    errors = tmp_path / "stderr"
    with closing(Reservation("port", "127.0.0.1", 0)) as worker_port:
        async with starting(errors, f"verifiers=[{worker_port.address}]", *SETTINGS) as process:
            attempt = re.compile(rf"\[(\d+)\].*verifier worker {worker_port.address}: ")
            await until(lambda: attempt.search(errors.read_text()), "a replica to try its verifier")
            victim = int(attempt.findall(errors.read_text())[0])
            terminate([victim])
            await until(lambda: not running(victim), "the replica to exit", errors.read_text)
            async with counting_verifier(worker_port.port):
                ready = await read_ready_line(process)
                assert victim not in ready.pids
                assert [token async for token in generate(ready.address, 2)] == [3, 4]
    assert "Traceback" not in errors.read_text()
