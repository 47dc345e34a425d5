"""Checks that a cluster follows a Redis failover behind one name, with Sentinel and in Cluster mode.

Two verifiers, a draft worker and a router run as separate processes with fake engines and default time budgets. They
use real Redis servers for the registry, the prefix cache, affinity and continuations, while clients keep requests in
flight. The primary then fails in several ways. In a Cluster, it is both the seed and the registry's shard, and the
user may not run INFO. After each failover the router is killed and restarted, while the old primary is still faulty.

A probe tries to write to the replica every 10 ms. Times run from its last refused attempt to each user's first write in
the new primary's MONITOR, so they are upper bounds. For the registry, the slowest of the three workers counts. Names
are repointed in a private copy of /etc/hosts, which needs Linux and `unshare`. --quick restarts the router once per
mode.

The bars:
- all four users write to the new primary within 5 s;
- every restarted router finds all workers;
- no response is lost or differs from the baseline, and no log contains the password.
"""

import asyncio
import json
import math
import os
import re
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from argparse import Namespace
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote

import httpx
from paceline.cli.operations.status import STATUS_PATH
from paceline.local.child import Child, ProcessSpec
from paceline_client import AsyncClient
from redis.crc import key_slot

from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.polling import wait_until
from bench.lib.redis_shards import NUM_SHARDS, initial_shard
from bench.lib.report import benchmark_run
from tests.acceptance.chaos.probes import DEADLINE_S, ProbeClient, ResponseRecord, sdk_sender
from tests.acceptance.chaos.workload import check_response_bars, count_responses, mixed_requests
from tests.e2e.responses import fixed_length_options, fixed_speculation
from tests.support import redis_deployments as deployments
from tests.support.redis_deployments import Deployment, Fault, Node

MAX_RESUME_S = 5.0
GIVE_UP_S = 30.0
NAME = "redis.paceline.test"
PASSWORD = f"{secrets.token_hex(8)}/+="
USER = ("--user", "app", "on", f">{PASSWORD}", "~*", "+@all")
CREDENTIALS = f"app:{quote(PASSWORD, safe='')}"
REDIS_HOSTS = [f"127.17.0.{number}" for number in range(1, 7)]
WORKERS = {"127.17.1.1": "verifier", "127.17.1.2": "verifier", "127.17.1.3": "draft"}
ROUTER_HOST = "127.17.1.4"
MODELS = {"verifier": "fake:step_ms=30,eos=0", "draft": "fake:quality=0.8,step_ms=2,eos=0"}
GRPC_PORT = 9000
HTTP_PORT = 8000
NUM_CLIENTS = 4
RESPONSES_PER_MODE = 100  # at least
PROBE_INTERVAL_S = 0.01
PROBE_KEY = "probe:{default}"  # in the registry's slot
KEY_PREFIXES = {
    "registry": [f"paceline:{{default}}:{host}:" for host in WORKERS],
    "cache": ["plr:"],
    "affinity": ["plv:"],
    "continuations": ["pla:"],
}
_WRITE = re.compile(r'\+([\d.]+) \[.*?\] "(?:SET|PSETEX)" "(.{1,64})')
_IN_NAMESPACE = "PACELINE_BENCH_PRIVATE_HOSTS"


class HostsFile:
    """Replaces /etc/hosts in this mount namespace."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._original = Path("/etc/hosts").read_text()
        path.touch()
        self._write(REDIS_HOSTS[0])
        subprocess.run(["mount", "--bind", str(path), "/etc/hosts"], check=True)

    def repoint(self, node: Node) -> None:
        self._write(node.host)

    def _write(self, host: str) -> None:
        with self._path.open("r+") as file:  # in place and at the same length, so that the name always resolves
            file.write(f"{host} {NAME}\n{self._original}")


@dataclass(frozen=True, slots=True)
class Mode:
    url: str
    redis: Deployment
    faults: tuple[Fault, ...]


def same_port(count: int) -> list[tuple[str, int]]:
    [(_, port)] = deployments.free_endpoints(1)
    return [(host, port) for host in REDIS_HOSTS[:count]]


@asynccontextmanager
async def name_mode(folder: Path, hosts: HostsFile) -> AsyncIterator[Mode]:
    async with deployments.one_name(same_port(2), hosts.repoint, *USER) as redis:
        yield Mode(f"redis://{CREDENTIALS}@{NAME}:{redis.primary.port}", redis, tuple(Fault))


@asynccontextmanager
async def sentinel_mode(folder: Path, hosts: HostsFile) -> AsyncIterator[Mode]:
    async with deployments.sentinels(folder, 3, *USER) as redis:
        members = ",".join(f"{node.host}:{node.port}" for node in redis.sentinels)
        query = f"sentinel_password={quote(deployments.SENTINEL_PASSWORD)}"
        url = f"redis+sentinel://{CREDENTIALS}@{members}/{deployments.MASTER_NAME}?{query}"
        yield Mode(url, redis, (Fault.ABANDONED, Fault.KILLED, Fault.FROZEN))


@asynccontextmanager
async def cluster_mode(folder: Path, hosts: HostsFile) -> AsyncIterator[Mode]:
    async with deployments.cluster(same_port(6), *USER, "-info") as nodes:
        index = initial_shard(key_slot(PROBE_KEY.encode()))
        redis = deployments.ClusterShard(nodes[index], nodes[index + NUM_SHARDS], nodes)
        hosts.repoint(redis.primary)
        url = f"redis://{CREDENTIALS}@{NAME}:{redis.primary.port}"
        yield Mode(url, redis, (Fault.DEMOTED, Fault.KILLED, Fault.FROZEN))


MODES = {"name": name_mode, "sentinel": sentinel_mode, "cluster": cluster_mode}


class Services:
    """The router and workers, which know nothing of each other but the Redis URL."""

    def __init__(self, folder: Path, url: str) -> None:
        self._folder = folder
        self._url = url
        self._children: dict[str, Child] = {}

    async def start(self) -> None:
        await asyncio.gather(*(self._launch(host, role) for host, role in {**WORKERS, ROUTER_HOST: "router"}.items()))

    async def close(self) -> None:
        await asyncio.gather(*(child.stop(0) for child in self._children.values()))

    async def restart_router(self) -> bool:
        """Return whether the new router finds every worker."""
        await self._children[ROUTER_HOST].kill(signal.SIGKILL)
        with suppress(TimeoutError):
            async with asyncio.timeout(DEADLINE_S), httpx.AsyncClient(trust_env=False, timeout=DEADLINE_S) as http:

                async def all_up() -> bool:
                    status = (await http.get(f"http://{ROUTER_HOST}:{HTTP_PORT}{STATUS_PATH}")).json()
                    return sum(worker["up"] for worker in status["stats"]["workers"]) == len(WORKERS)

                await self._launch(ROUTER_HOST, "router")
                await wait_until(all_up, "the router to find its workers")
                return True
        return False

    async def _launch(self, host: str, role: str) -> None:
        config: dict[str, Any] = {"registry": {"redis": self._url}}
        if role == "router":
            config |= {"grpc_host": host, "grpc_port": GRPC_PORT, "http_host": host, "http_port": HTTP_PORT}
            config |= {"affinity_redis": self._url, "drain_timeout_s": 1}
        else:
            config |= {"host": host, "port": GRPC_PORT, "engine": {"model": MODELS[role], "threads": 1}}
        if role == "verifier":
            config["cache"] = {"redis": self._url, "write": "through"}
        if role == "draft":
            config["continuation"] = {"redis": self._url}
        path = self._folder / f"{role}-{secrets.token_hex(4)}.yaml"
        path.write_text(json.dumps(config))
        spec = ProcessSpec(role, ("-m", f"paceline.{role}", "--config", str(path)))
        self._children[host] = Child(spec, path.with_suffix(".log"), lambda *_: None)
        await self._children[host].start()


def new_prompts_client(sdk: AsyncClient) -> ProbeClient:
    """Only new prompts cause writes to the cache. They have no baseline, so only their length is checked."""
    num_tokens = 32
    options = fixed_length_options("greedy", fixed_speculation("continuation"), num_tokens)

    async def send(record: ResponseRecord) -> object:
        token_ids, _ = await sdk_sender(sdk, secrets.token_hex(160), options)(record)
        return len(token_ids)

    return ProbeClient("new prompts", send, expected=num_tokens)


async def seconds_until_writes(node: Node) -> dict[str, float]:
    """Wait until a node accepts writes. Return how much later each user wrote to it, or infinity."""
    promoted_after = attempted_at = time.time()  # MONITOR reports wall-clock time
    async with asyncio.timeout(DEADLINE_S):
        while not node.accepts("SET", PROBE_KEY, 1):
            promoted_after = attempted_at
            await asyncio.sleep(PROBE_INTERVAL_S)
            attempted_at = time.time()
    # Only now, because Sentinel disconnects all clients of the replica that it promotes.
    reader, writer = await asyncio.open_unix_connection(node.path, limit=1 << 26)
    waiting = {prefix for prefixes in KEY_PREFIXES.values() for prefix in prefixes}
    delays: dict[str, float] = {}
    with closing(writer), suppress(TimeoutError):
        writer.write(b"MONITOR\r\n")
        async with asyncio.timeout(GIVE_UP_S):
            while waiting:
                if write := _WRITE.match((await reader.readuntil()).decode()):
                    delays |= dict.fromkeys(filter(write[2].startswith, waiting), float(write[1]) - promoted_after)
                    waiting -= delays.keys()
    return {user: max(delays.get(key, math.inf) for key in prefixes) for user, prefixes in KEY_PREFIXES.items()}


async def fail_over(redis: Deployment, fault: Fault, outage_s: float) -> dict[str, float]:
    if math.inf in (before := await seconds_until_writes(redis.primary)).values():
        raise RuntimeError(f"expected every user to write before the failover, got {before}")
    await wait_until(lambda: bool(redis.replica.send("DBSIZE")), "replication")
    await redis.primary.fail(fault)
    if isinstance(redis, deployments.OneName) and fault in {Fault.KILLED, Fault.FROZEN}:
        await asyncio.sleep(outage_s)
    delays, _ = await asyncio.gather(seconds_until_writes(redis.replica), redis.promote(fault))
    return delays


@dataclass(slots=True)
class Results:
    resume_s: dict[str, list[float]] = field(default_factory=dict)  # by mode, the slowest user of each failover
    restarts: list[bool] = field(default_factory=list)
    clients: list[ProbeClient] = field(default_factory=list)


async def run_mode(name: str, folder: Path, hosts: HostsFile, results: Results, arguments: Namespace) -> None:
    async def run_faults() -> None:
        for fault in mode.faults:
            delays = await fail_over(mode.redis, fault, arguments.outage)
            results.resume_s.setdefault(name, []).append(max(delays.values()))
            print(f"{name:10}{fault.value:24}", *map("{:15.2f}".format, delays.values()), sep="", flush=True)
            if isinstance(mode.redis, deployments.ClusterShard):
                hosts.repoint(mode.redis.replica)  # a new client needs a seed that responds
            if not arguments.quick or fault is mode.faults[-1]:
                results.restarts.append(await services.restart_router())
            await mode.redis.heal()

    async with AsyncExitStack() as stack:
        mode = await stack.enter_async_context(MODES[name](folder, hosts))
        services = Services(folder, mode.url)
        stack.push_async_callback(services.close)
        await services.start()
        sdk = await stack.enter_async_context(AsyncClient(f"{ROUTER_HOST}:{GRPC_PORT}"))
        requests = mixed_requests()[:: 32 // NUM_CLIENTS + 1]
        clients = [ProbeClient(prompt, sdk_sender(sdk, prompt, options)) for prompt, options in requests]
        await asyncio.gather(*(client.record_baseline() for client in clients))
        clients += [new_prompts_client(sdk) for _ in range(NUM_CLIENTS)]
        results.clients += clients
        async with asyncio.TaskGroup() as tasks:
            faults = tasks.create_task(run_faults())
            for client in clients:
                tasks.create_task(
                    client.repeat_until(lambda: faults.done() and count_responses(clients) >= RESPONSES_PER_MODE)
                )


def measure(folder: Path, arguments: Namespace) -> bool:
    hosts, results = HostsFile(folder / "hosts"), Results()
    print("seconds until writes resume")
    print(f"{'mode':10}{'the old primary':24}", *map("{:>15}".format, KEY_PREFIXES), sep="")
    for name in arguments.mode or MODES:
        asyncio.run(run_mode(name, folder, hosts, results, arguments))
    met = True
    for name, seconds in results.resume_s.items():
        met &= stats.at_most(f"{name}: seconds until writes resume", max(seconds), MAX_RESUME_S)
    leaks = sum(PASSWORD[:16] in log.read_text(errors="replace") for log in folder.glob("*.log"))
    restarts = results.restarts
    met &= stats.bars(
        {
            f"restarted routers find all workers: {sum(restarts)} of {len(restarts)}": all(restarts),
            f"no log contains the password: {leaks}": not leaks,
        }
    )
    min_responses, num_faults = RESPONSES_PER_MODE * len(results.resume_s), sum(map(len, results.resume_s.values()))
    return check_response_bars(results.clients, min_responses, num_faults, all_injected=True) and met


def enter_mount_namespace() -> None:
    """Run this command again where it can replace /etc/hosts without affecting other processes."""
    if os.environ.get(_IN_NAMESPACE) == str(os.getpid()):
        return
    command = ["unshare", "--map-root-user", "--mount", "--propagation", "private"]
    try:
        subprocess.run([*command, "true"], check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise SystemExit(f"This run needs a private mount namespace: {error}") from None
    os.execvpe(command[0], [*command, *sys.orig_argv], os.environ | {_IN_NAMESPACE: str(os.getpid())})


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--mode", action="append", choices=MODES, help="run only this mode (default: all)")
    options.add_argument(
        "--outage",
        type=float,
        default=SampleSize(20.0, quick=8.0),
        help="seconds before the name of a dead primary is repointed (default: %(default)s)",
    )
    options.parse_args()  # --help needs no namespace
    enter_mount_namespace()
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory() as folder:
        met = measure(Path(folder), arguments)
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
