"""The clusters under load: where to send requests, and whose CPU time to read."""

import asyncio
import os
import tempfile
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import yaml
from paceline.engine.fake.meter import FOLDER_VARIABLE
from paceline.local.child import ProcessSpec
from paceline.local.supervisor import Supervisor

from bench.lib.checkout import RunningCluster, checkout_environment
from bench.lib.machine import ROOT
from bench.speculation.replay.processes import Addresses

Pids = Mapping[str, tuple[int, ...]]
WORKERS = ("verifier", "draft")


class Endpoint(NamedTuple):
    address: str
    http_url: str
    pids: Pids


@contextmanager
def metering_engines() -> Iterator[None]:
    """Make the engines of the processes that start in this block count their work in ``meter_folder``."""
    with tempfile.TemporaryDirectory(prefix="paceline-") as folder:
        os.environ[FOLDER_VARIABLE] = folder
        try:
            yield
        finally:
            del os.environ[FOLDER_VARIABLE]


def meter_folder() -> Path:
    return Path(os.environ[FOLDER_VARIABLE])


def endpoint_of(cluster: RunningCluster) -> Endpoint:
    services = cluster.service_processes()
    workers = {name: (services[name].pid,) for name in WORKERS}
    pids = _with_router(workers, services["router"].pid, cluster.router_replica().pid)
    return Endpoint(cluster.addresses["grpc"], cluster.addresses["http"], pids)


def _with_router(workers: Pids, host_pid: int, replica_pid: int) -> Pids:
    ray = {host_pid, *(child.pid for child in psutil.Process(host_pid).children(recursive=True))} - {replica_pid}
    return {**workers, "router": (replica_pid,), "Ray": tuple(ray)}


def listening_pids(workers: Addresses, more_verifiers: Sequence[str] = ()) -> Pids:
    """Find the workers among the descendants of this process."""
    by_port = {
        connection.laddr.port: child.pid
        for child in psutil.Process().children(recursive=True)
        for connection in child.net_connections("tcp")
        if connection.status == psutil.CONN_LISTEN
    }

    def pids(*addresses: str) -> tuple[int, ...]:
        return tuple(by_port[int(address.rpartition(":")[2])] for address in addresses)

    return {"verifier": pids(workers.verifier, *more_verifiers), "draft": pids(workers.draft)}


def router_settings(cluster: RunningCluster) -> dict[str, Any]:
    return dict(yaml.safe_load(Path(cluster.addresses["logs"], "router.yaml").read_text()))


@asynccontextmanager
async def router_for(
    workers: Addresses,
    pids: Pids,
    settings: Mapping[str, Any],
    more_verifiers: Sequence[str] = (),
) -> AsyncIterator[Endpoint]:
    """Start a Ray Serve router on free ports, in front of running workers."""
    verifiers = [workers.verifier, *more_verifiers]
    addresses = {"verifiers": verifiers, "drafts": [workers.draft], "http_port": 0, "grpc_port": 0}
    with tempfile.TemporaryDirectory(prefix="paceline-") as folder:
        config = Path(folder, "router.yaml")
        await asyncio.to_thread(config.write_text, yaml.safe_dump({**settings, **addresses}))
        command = ("-m", "paceline.router", "--config", str(config))
        supervisor = Supervisor(Path(folder))
        try:
            (ready,) = await supervisor.start(ProcessSpec("router", command, environment=checkout_environment(ROOT)))
            yield Endpoint(ready.address, f"http://{ready.http}", _with_router(pids, ready.pid, ready.pids[0]))
        finally:
            await supervisor.stop()


@contextmanager
def frozen(process: psutil.Process) -> Iterator[None]:
    """Stop a process with SIGSTOP, which leaves its connections open."""
    process.suspend()
    try:
        yield
    finally:
        process.resume()
