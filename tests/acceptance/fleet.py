"""Checks that no token is lost while a fleet changes, and that unauthenticated clients get nothing but health checks.

Three verifiers, three draft workers and two routers run as separate processes with fake engines. They discover each
other through Redis and use mutual TLS on every hop, including both frontends. 16 clients repeat their requests, every
fourth over HTTPS. Meanwhile workers join, Redis is killed, the certificate authority is replaced, and every process is
restarted and then killed in turn. Processes that start after the replacement trust only the new authority. --quick
restarts and kills one process of each pool.

The bars:
- at least 1,000 responses: none lost over the SDK, none truncated over HTTP, and none different from the baseline;
- both routers see every join and every drain within 2 s;
- without credentials, the health ports serve health checks and all other ports of these processes serve nothing. Ray's
  internal ports on loopback are not probed.
"""

import asyncio
import json
import secrets
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import grpc
import httpx
import psutil
from paceline.cli.operations.drain import drain, load_trust
from paceline.common.redis_client.local_server import LocalRedisServer
from paceline.common.runtime.machine.ports import authority, is_everywhere, is_loopback
from paceline.common.runtime.rpc.calls import HEALTH_CHECK
from paceline.common.runtime.rpc.certificates import Certificates
from paceline.local.child import Child, ProcessSpec
from paceline_client import AsyncClient
from redis import Redis

from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.progress import track
from bench.lib.report import benchmark_run
from tests.acceptance.chaos.probes import DEADLINE_S, ProbeClient, http_sender, sdk_sender
from tests.acceptance.chaos.workload import (
    FaultSpan,
    check_response_bars,
    count_responses,
    mixed_requests,
    print_fault_table,
    record_fault_span,
)
from tests.support.pki import Authority, https_client

POOL_SIZES = {"verifier": 3, "draft": 3, "router": 2}
WORKER_MODELS = {"verifier": "fake:step_ms=30,eos=0", "draft": "fake:quality=0.8,step_ms=2,eos=0"}
# Like a pod, every process has its own address, so all can use the same ports.
ROUTER_HOSTS = ("127.16.1.1", "127.16.1.2")
GRPC_PORT = 9000
HTTP_PORT = 8000
HEALTH_PORT = 9002
MAX_DISCOVERY_S = 2.0
REDIS_OUTAGE_S = 6  # longer than a heartbeat's lifetime
NUM_CLIENTS = 16
HTTP_EVERY = 4
MAX_TOKENS = 64
GRPC_METHODS = (
    HEALTH_CHECK,
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
    "/paceline.v1.GenerationService/ListModels",
    "/paceline.v1.VerifierService/Describe",
    "/paceline.v1.DraftService/Describe",
    "/ray.serve.ASGIService/HandleRequest",
)
HTTP_ROUTES = ("GET /", "GET /metrics", "GET /v1/models", "GET /internal/status", "POST /admin/drain")
REFUSAL_CODES = {"UNAUTHENTICATED", "UNAVAILABLE", "UNIMPLEMENTED"}


class Fleet:
    """The fleet's processes and the changes that can be made to them."""

    def __init__(self, folder: Path, redis: LocalRedisServer) -> None:
        self.children: dict[str, Child] = {}  # by host, oldest first
        self.discovery_s: dict[str, list[float]] = {"join": [], "drain": []}
        self._folder = folder
        self._redis = redis
        self._num_started = 0
        old_authority = Authority()
        self._new_authority = Authority()
        both = old_authority.pem + self._new_authority.pem
        self._issue_certificates(old_authority, both)
        self.client_tls = self._new_authority.issue(folder / "client", "client", trusted=both)
        self._http = httpx.AsyncClient(verify=https_client(self.client_tls), trust_env=False, timeout=DEADLINE_S)
        (folder / "scraper").touch(0o600)
        (folder / "scraper").write_text(secrets.token_hex())

    async def start(self) -> None:
        """Start the routers and all but one worker of each pool."""
        await asyncio.gather(*(self._launch(pool) for pool in WORKER_MODELS for _ in range(POOL_SIZES[pool] - 1)))
        await asyncio.gather(*(self._launch("router", host) for host in ROUTER_HOSTS))

    async def close(self) -> None:
        await asyncio.gather(self._http.aclose(), *(child.stop(0) for child in self.children.values()))

    async def add_worker(self, pool: str) -> None:
        await self._wait_for_routers("join", await self._launch(pool), "up")

    async def rolling_restart(self, pool: str, count: int) -> None:
        """Replace the oldest ``count`` processes one at a time. Workers are drained first."""
        for host in self._hosts(pool)[:count]:
            if pool != "router":
                trust = load_trust("", f"{self._folder}/admin")
                await asyncio.gather(
                    drain(f"{host}:{GRPC_PORT}", trust, DEADLINE_S), self._wait_for_routers("drain", host, "leaving")
                )
            await self.children.pop(host).stop(DEADLINE_S)
            await self._replace(pool, host)

    async def kill_oldest(self, pool: str) -> None:
        """Kill a process and its descendants, and replace it."""
        host = self._hosts(pool)[0]
        await self.children.pop(host).kill(signal.SIGKILL)
        await self._replace(pool, host)

    async def rotate_authority(self) -> None:
        self._issue_certificates(self._new_authority, self._new_authority.pem)
        await asyncio.sleep(1)

    async def kill_redis(self) -> None:
        """Kill Redis and restart it, empty, after ``REDIS_OUTAGE_S``."""
        with Redis.from_url(self._redis.url) as client:
            info: Any = client.info("server")
        psutil.Process(info["process_id"]).kill()
        await self._redis.ended()
        await asyncio.sleep(REDIS_OUTAGE_S)
        await self._redis.launch()

    def _hosts(self, pool: str) -> list[str]:
        return [host for host, child in self.children.items() if child.spec.name == pool]

    async def _replace(self, pool: str, host: str) -> None:
        await (self._launch(pool, host) if pool == "router" else self.add_worker(pool))

    async def _launch(self, pool: str, host: str = "") -> str:
        """Start a process and return its host, which by default is an address that has not been used yet."""
        self._num_started += 1
        host = host or f"127.16.0.{self._num_started}"
        redis = {"redis": self._redis.url}
        config: dict[str, Any] = {"tls": self._tls[pool].model_dump(), "registry": redis, "health_port": HEALTH_PORT}
        if pool == "router":
            ingress_tls = self._ingress_tls.model_dump(exclude={"domain"})
            config |= {"http_host": host, "grpc_host": host, "ingress_tls": ingress_tls, "drain_timeout_s": 1}
        else:
            config |= {"host": host, "port": GRPC_PORT, "admin_host": host, "admin_port": HTTP_PORT}
            config["engine"] = {"model": WORKER_MODELS[pool], "threads": 1}
            config["metrics_token_file"] = f"{self._folder}/scraper"
        if pool == "verifier":
            config["cache"] = redis
        path = self._folder / f"{self._num_started}.yaml"
        path.write_text(json.dumps(config))
        spec = ProcessSpec(pool, ("-m", f"paceline.{pool}", "--config", str(path)))
        self.children[host] = Child(spec, path.with_suffix(".log"), lambda *_: None)
        await self.children[host].start()
        return host

    def _issue_certificates(self, issuer: Authority, trusted: bytes) -> None:
        self._tls = {role: issuer.role(self._folder, role, trusted=trusted) for role in (*POOL_SIZES, "admin")}
        self._ingress_tls = issuer.issue(self._folder / "ingress", *ROUTER_HOSTS, trusted=trusted)

    async def _wait_for_routers(self, event: str, host: str, status_key: str) -> None:
        """Record how long it takes until every router's status has ``status_key`` set for a worker."""
        started = time.monotonic()
        async with asyncio.timeout(DEADLINE_S):
            for router in ROUTER_HOSTS:
                while True:
                    status = (await self._http.get(f"https://{router}:{HTTP_PORT}/internal/status")).json()
                    workers = status["stats"]["workers"]
                    if any(worker["address"] == f"{host}:{GRPC_PORT}" and worker[status_key] for worker in workers):
                        break
                    await asyncio.sleep(0.05)
        self.discovery_s[event].append(time.monotonic() - started)


def plan_changes(fleet: Fleet, *, quick: bool) -> list[tuple[str, Callable[[], Awaitable[None]]]]:
    counts = dict.fromkeys(POOL_SIZES, 1) if quick else POOL_SIZES
    return [
        *((f"{pool} pool grows", partial(fleet.add_worker, pool)) for pool in WORKER_MODELS),
        (f"Redis killed, down for {REDIS_OUTAGE_S} s", fleet.kill_redis),
        ("certificate authority replaced", fleet.rotate_authority),
        *(
            (f"rolling restart of {count} of {POOL_SIZES[pool]} {pool}s", partial(fleet.rolling_restart, pool, count))
            for pool, count in counts.items()
        ),
        *(
            (f"kill -9 of {pool} {index + 1}", partial(fleet.kill_oldest, pool))
            for pool, count in counts.items()
            for index in range(count)
        ),
    ]


async def check_unauthenticated_access(fleet: Fleet) -> bool:
    """Print what the ports of the fleet's own processes serve to a client without a certificate or token."""
    findings: Counter[str] = Counter()
    met = True
    for own_host, child in track(fleet.children.items(), "processes probed"):
        ports = listening_ports(psutil.Process(child.pid))
        met &= ports >= {(own_host, port) for port in (GRPC_PORT, HTTP_PORT, HEALTH_PORT)}  # or nothing was probed
        for host, port in ports:
            if host not in fleet.children and is_loopback(host):
                findings["Ray on loopback: not probed"] += 1
                continue
            address = authority("127.0.0.1" if is_everywhere(host) else host, port)
            served = await served_without_credentials(address, fleet.client_tls.ca_file)
            owner = f"{child.spec.name} port {port}" if host in fleet.children else "Ray on all addresses"
            findings[f"{owner}: {', '.join(served) or 'nothing'}"] += 1
            met &= served == ([HEALTH_CHECK] if port == HEALTH_PORT else [])
    for finding, count in sorted(findings.items()):
        print(f"{count:3} ports, {finding}")
    return stats.bars({"an unauthenticated client gets health checks and nothing else:": met})


def listening_ports(process: psutil.Process) -> set[tuple[str, int]]:
    """Return the hosts and ports on which a process and its descendants listen."""
    ports = set()
    for member in (process, *process.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            addresses = [item.laddr for item in member.net_connections("tcp") if item.status == psutil.CONN_LISTEN]
            ports |= {(address.ip.removeprefix("::ffff:"), address.port) for address in addresses}
    return ports


async def served_without_credentials(address: str, ca_file: str) -> list[str]:
    """Return the gRPC methods and HTTP routes that are not refused, in plain text or over TLS."""
    served = []
    no_proxy = [("grpc.enable_http_proxy", 0)]
    tls = grpc.ssl_channel_credentials(await asyncio.to_thread(Path(ca_file).read_bytes))
    server_names = (address.partition(":")[0], *(f"{pool}.paceline.internal" for pool in WORKER_MODELS))
    secure_channels = [
        grpc.aio.secure_channel(address, tls, [*no_proxy, ("grpc.ssl_target_name_override", name)])
        for name in server_names
    ]
    for channel in (grpc.aio.insecure_channel(address, no_proxy), *secure_channels):
        async with channel:
            for method in GRPC_METHODS:
                call: Any = channel.unary_unary(method)
                if (await call(b"", timeout=30).code()).name not in REFUSAL_CODES:
                    served.append(method)
    # Verifying the server's certificate would make a request fail here that the server would have served.
    async with httpx.AsyncClient(verify=False, trust_env=False) as http:
        for scheme, route in product(("http", "https"), HTTP_ROUTES):
            method, path = route.split()
            with suppress(httpx.TransportError, OSError):
                if (await http.request(method, f"{scheme}://{address}{path}")).is_success:
                    served.append(route)
    return served


async def open_clients(fleet: Fleet, stack: AsyncExitStack) -> list[ProbeClient]:
    """Half of the clients prefer each router."""
    credentials = Certificates(fleet.client_tls, "client").channel()
    ssl_context = https_client(fleet.client_tls)
    clients = []
    for index, (prompt, options) in enumerate(mixed_requests()[::2][:NUM_CLIENTS]):
        options["max_tokens"] = min(MAX_TOKENS, options.get("max_tokens") or MAX_TOKENS)
        hosts = ROUTER_HOSTS if index < NUM_CLIENTS / 2 else ROUTER_HOSTS[::-1]
        if index % HTTP_EVERY:
            sdk = AsyncClient([f"{host}:{GRPC_PORT}" for host in hosts], credentials=credentials)
            send = sdk_sender(await stack.enter_async_context(sdk), prompt, options)
        else:
            url = f"https://{hosts[0]}:{HTTP_PORT}"
            http = httpx.AsyncClient(base_url=url, verify=ssl_context, trust_env=False, timeout=DEADLINE_S)
            stream = index % (2 * HTTP_EVERY) == 0
            send = http_sender(await stack.enter_async_context(http), prompt, options, stream=stream)
        clients.append(ProbeClient(prompt, send))
    return clients


async def measure(min_responses: int, *, quick: bool) -> bool:
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        fleet = Fleet(folder, await stack.enter_async_context(await LocalRedisServer.start(max_bytes=256 << 20)))
        stack.push_async_callback(fleet.close)
        print("starting the fleet", file=sys.stderr)
        await fleet.start()
        met = await check_unauthenticated_access(fleet)
        clients = await open_clients(fleet, stack)
        await asyncio.gather(*(client.record_baseline() for client in clients))
        changes = plan_changes(fleet, quick=quick)
        spans: list[FaultSpan] = []
        num_timeouts = 0
        async with asyncio.TaskGroup() as tasks:
            for client in clients:
                tasks.create_task(
                    client.repeat_until(
                        lambda: len(spans) == len(changes) and count_responses(clients) >= min_responses
                    )
                )
            for number, (name, apply) in enumerate(changes, 1):
                print(f"change {number} of {len(changes)}: {name}", file=sys.stderr)
                try:
                    with record_fault_span(name, spans):
                        await apply()
                except TimeoutError:
                    print(f"{name}: the routers did not see it within {DEADLINE_S:g} s")
                    num_timeouts += 1
        print_fault_table(clients, spans)
    for event, seconds in fleet.discovery_s.items():
        bar = f"both routers see {len(seconds)} {event}s within {MAX_DISCOVERY_S:g} s"
        figure = stats.spread(seconds) if seconds else "no data"
        met &= stats.bars({f"{bar}: {figure}": bool(seconds) and max(seconds) <= MAX_DISCOVERY_S})
    return check_response_bars(clients, min_responses, len(changes), all_injected=num_timeouts == 0) and met


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument(
        "--requests",
        type=int,
        default=SampleSize(1000, quick=100),
        help="minimum number of responses (default: %(default)s)",
    )
    with benchmark_run(options) as arguments:
        met = asyncio.run(measure(arguments.requests, quick=arguments.quick))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
