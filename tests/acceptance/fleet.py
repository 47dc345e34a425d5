"""Does anybody lose a token while a fleet changes under them, and does a stranger get anything from it?

Three verifiers, three draft workers and two routers are processes of their own; they find each other through Redis,
with mutual TLS on every hop and at both doors. Engines are tables. 16 clients ask the same again and again, every
fourth over HTTPS, while workers join, drain, are restarted and killed in turn, Redis dies, and the authority of all
certificates is replaced. Whoever starts after that trusts the new authority alone.

The bars: at least 1,000 answers; none lost over the SDK, none truncated over HTTP, none different from the undisturbed
fleet's; joins and drains seen by both routers within 2 s; of all listening ports, a stranger gets health from the
health ports, and nothing else from any that isn't Ray's own on loopback.
"""

from __future__ import annotations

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
from pathlib import Path
from typing import Any

import grpc
import httpx
import psutil
from paceline.cli.drain import drain, load_trust
from paceline.local.child import Child, ProcessSpec
from paceline.redis_client.local_server import LocalRedisServer
from paceline.runtime.calls import HEALTH_CHECK
from paceline.runtime.certificates import Certificates
from paceline.runtime.ports import authority, is_everywhere, is_loopback
from paceline_client import AsyncClient
from redis import Redis

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run
from tests.acceptance.chaos.__main__ import Span, came, judge, lasting, questions, tell
from tests.acceptance.chaos.riders import DEADLINE_S, Rider, over_http, over_sdk
from tests.pki import Authority, https_client

POOLS = {"verifier": 3, "draft": 3, "router": 2}
MODELS = {"verifier": "fake:step_ms=30,eos=0", "draft": "fake:quality=0.8,step_ms=2,eos=0"}
DOORS = ("127.16.1.1", "127.16.1.2")
GRPC, HTTP, HEALTH = 9000, 8000, 9002  # every process has an address of its own, as a pod has
SEEN_BAR_S = 2.0
STREAMS, HTTP_EVERY, LONGEST = 16, 4, 64
CALLS = (
    HEALTH_CHECK, "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
    "/paceline.v1.GenerationService/ListModels", "/paceline.v1.VerifierService/Describe",
    "/paceline.v1.DraftService/Describe", "/ray.serve.ASGIService/HandleRequest",
)  # fmt: skip
PAGES = ("GET /", "GET /metrics", "GET /v1/models", "GET /internal/status", "POST /admin/drain")
SHUT = {"UNAUTHENTICATED", "UNAVAILABLE", "UNIMPLEMENTED"}


class Fleet:
    """The processes, and what can be done to them."""

    def __init__(self, folder: Path, redis: LocalRedisServer) -> None:
        self.children: dict[str, Child] = {}  # by host
        self.seen_s: dict[str, list[float]] = {"join": [], "drain": []}
        self._folder, self._redis, self._started = folder, redis, 0
        self._old, self._new = Authority(), Authority()
        both = self._old.pem + self._new.pem
        self._issue(self._old, both)
        self.client = self._new.issue(folder / "client", "client", trusted=both)
        self._web = httpx.AsyncClient(verify=https_client(self.client), trust_env=False, timeout=DEADLINE_S)
        (folder / "scraper").touch(0o600)
        (folder / "scraper").write_text(secrets.token_hex())

    async def begin(self) -> None:
        """All but one worker of each pool."""
        await asyncio.gather(*(self.start(pool) for pool in MODELS for _ in range(POOLS[pool] - 1)))
        await asyncio.gather(*(self.start("router", host) for host in DOORS))

    async def close(self) -> None:
        await asyncio.gather(self._web.aclose(), *(child.stop(0) for child in self.children.values()))

    def hosts(self, pool: str) -> list[str]:
        return [host for host, child in self.children.items() if child.spec.name == pool]

    async def start(self, pool: str, host: str = "") -> str:
        """A worker gets an address that nobody has had."""
        self._started += 1
        host, redis = host or f"127.16.0.{self._started}", {"redis": self._redis.url}
        config: dict[str, Any] = {"tls": self._tls[pool].model_dump(), "registry": redis, "health_port": HEALTH}
        if pool == "router":
            door = self._door.model_dump(exclude={"domain"})
            config |= {"http_host": host, "grpc_host": host, "ingress_tls": door, "drain_timeout_s": 1}
        else:
            config |= {"host": host, "port": GRPC, "admin_host": host, "admin_port": HTTP}
            config |= {"engine": {"model": MODELS[pool], "threads": 1}, "metrics_token_file": f"{self._folder}/scraper"}
            config |= {"cache": redis} if pool == "verifier" else {}
        path = self._folder / f"{self._started}.yaml"
        path.write_text(json.dumps(config))
        spec = ProcessSpec(pool, ("-m", f"paceline.{pool}", "--config", str(path)))
        self.children[host] = Child(spec, path.with_suffix(".log"), lambda *_: None)
        await self.children[host].start()
        return host

    async def join(self, pool: str) -> None:
        await self._seen("join", await self.start(pool), "up")

    async def roll(self, pool: str) -> None:
        """Each in turn: a worker is drained, stopped and replaced; a router stopped and started."""
        for host in self.hosts(pool):
            if pool != "router":
                trust = load_trust("", f"{self._folder}/admin")
                await asyncio.gather(drain(f"{host}:{GRPC}", trust, DEADLINE_S), self._seen("drain", host, "leaving"))
            await self.children.pop(host).stop(DEADLINE_S)
            await (self.start(pool, host) if pool == "router" else self.join(pool))

    async def kill(self, pool: str) -> None:
        """The one that has run longest, with all it has started."""
        host = self.hosts(pool)[0]
        await self.children.pop(host).kill(signal.SIGKILL)
        await (self.start(pool, host) if pool == "router" else self.join(pool))

    async def rotate(self) -> None:
        self._issue(self._new, self._new.pem)
        await asyncio.sleep(1)

    async def lose_redis(self) -> None:
        """For longer than a heartbeat lives; it comes back empty."""
        with Redis.from_url(self._redis.url) as client:
            said: Any = client.info("server")
        psutil.Process(said["process_id"]).kill()
        await self._redis.ended()
        await asyncio.sleep(6)
        await self._redis.launch()

    def _issue(self, by: Authority, trusted: bytes) -> None:
        self._tls = {role: by.role(self._folder, role, trusted=trusted) for role in (*POOLS, "admin")}
        self._door = by.issue(self._folder / "door", *DOORS, trusted=trusted)

    async def _seen(self, what: str, host: str, state: str) -> None:
        began = time.monotonic()
        async with asyncio.timeout(DEADLINE_S):
            for door in DOORS:
                while True:
                    workers = (await self._web.get(f"https://{door}:{HTTP}/internal/status")).json()["stats"]["workers"]
                    if any(each["address"] == f"{host}:{GRPC}" and each[state] for each in workers):
                        break
                    await asyncio.sleep(0.05)
        self.seen_s[what].append(time.monotonic() - began)


def changes(fleet: Fleet) -> list[tuple[str, Callable[[], Awaitable[None]]]]:
    return [
        *((f"a {pool} joins", partial(fleet.join, pool)) for pool in MODELS),
        ("Redis killed, away for 6 s", fleet.lose_redis),
        ("all certificates of a new authority", fleet.rotate),
        *((f"rolling restart of all {pool}s", partial(fleet.roll, pool)) for pool in POOLS),
        *((f"kill -9 of {pool} {n + 1}", partial(fleet.kill, pool)) for pool in POOLS for n in range(POOLS[pool])),
    ]


# A stranger -----------------------------------------------------------------------------------------------------------


async def scanned(fleet: Fleet) -> bool:
    """Print what the ports of the fleet's own processes give to somebody without certificate or token."""
    found: Counter[str] = Counter()
    met = True
    for child in fleet.children.values():
        for host, port in listening(psutil.Process(child.pid)):
            if host not in fleet.children and is_loopback(host):
                found["Ray's, on loopback: not asked"] += 1
                continue
            got = await asked(authority("127.0.0.1" if is_everywhere(host) else host, port), fleet.client.ca_file)
            kind = f"{child.spec.name}s' {port}" if host in fleet.children else "Ray's, on all addresses"
            found[f"{kind}: {', '.join(got) or 'nothing'}"] += 1
            met &= got == ([HEALTH_CHECK] if port == HEALTH else [])
    for line, count in sorted(found.items()):
        print(f"{count:3} ports, {line}")
    print(f"bar: a stranger gets health and nothing else: {'met' if met else 'MISSED'}", flush=True)
    return met


def listening(process: psutil.Process) -> set[tuple[str, int]]:
    """Of a process and all that it has started."""
    ports = set()
    for each in (process, *process.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            sockets = [one.laddr for one in each.net_connections("tcp") if one.status == psutil.CONN_LISTEN]
            ports |= {(one.ip.removeprefix("::ffff:"), one.port) for one in sockets}
    return ports


async def asked(address: str, ca_file: str) -> list[str]:
    """What is not refused there, in plain text or over TLS."""
    got, direct = [], [("grpc.enable_http_proxy", 0)]
    tls = grpc.ssl_channel_credentials(await asyncio.to_thread(Path(ca_file).read_bytes))
    names = [address.partition(":")[0], *(f"{pool}.paceline.internal" for pool in MODELS)]
    secure = [grpc.aio.secure_channel(address, tls, [*direct, ("grpc.ssl_target_name_override", n)]) for n in names]
    for channel in (grpc.aio.insecure_channel(address, direct), *secure):
        async with channel:
            for method in CALLS:
                call: Any = channel.unary_unary(method)
                got += [method] * ((await call(b"", timeout=30).code()).name not in SHUT)
    async with httpx.AsyncClient(verify=False, trust_env=False) as web:  # a stranger doesn't care
        for scheme, page in ((scheme, page) for scheme in ("http", "https") for page in PAGES):
            with suppress(httpx.TransportError, OSError):
                method, path = page.split()
                got += [page] * (await web.request(method, f"{scheme}://{address}{path}")).is_success
    return got


# Clients --------------------------------------------------------------------------------------------------------------


async def crowd_of(fleet: Fleet, stack: AsyncExitStack) -> list[Rider]:
    """Half of them prefer each router."""
    credentials, context, crowd = Certificates(fleet.client, "client").channel(), https_client(fleet.client), []
    for number, (prompt, options) in enumerate(questions()[::2][:STREAMS]):
        options["max_tokens"] = min(LONGEST, options.get("max_tokens") or LONGEST)
        doors = DOORS[:: 1 if number < STREAMS / 2 else -1]
        if number % HTTP_EVERY:
            client = AsyncClient([f"{door}:{GRPC}" for door in doors], credentials=credentials)
            ask = over_sdk(await stack.enter_async_context(client), prompt, options)
        else:
            web = httpx.AsyncClient(
                base_url=f"https://{doors[0]}:{HTTP}", verify=context, trust_env=False, timeout=DEADLINE_S
            )
            ask = over_http(
                await stack.enter_async_context(web), prompt, options, stream=number % (2 * HTTP_EVERY) == 0
            )
        crowd.append(Rider(prompt, ask))
    return crowd


async def measure(requests: int) -> bool:
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        fleet = Fleet(folder, await stack.enter_async_context(await LocalRedisServer.start(max_bytes=256 << 20)))
        stack.push_async_callback(fleet.close)
        await fleet.begin()
        met, crowd, spans = await scanned(fleet), await crowd_of(fleet, stack), list[Span]()
        await asyncio.gather(*(rider.learn() for rider in crowd))
        planned = changes(fleet)
        async with asyncio.TaskGroup() as riding:
            for rider in crowd:
                riding.create_task(rider.ride(lambda: len(spans) == len(planned) and came(crowd) >= requests))
            for name, change in planned:
                print(name, file=sys.stderr)
                with lasting(name, spans):
                    await change()
        tell(crowd, spans)
    for what, seconds in fleet.seen_s.items():
        met &= (soon := max(seconds) <= SEEN_BAR_S)
        print(f"bar: {len(seconds)} {what}s seen by both routers within {SEEN_BAR_S:g} s: {stats.spread(seconds)} "
              f"{'met' if soon else 'MISSED'}")  # fmt: skip
    return judge(crowd, requests, len(planned), all_struck=len(spans) == len(planned)) and met


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--requests", type=int, default=1000, help="answers, at least (default: %(default)s)")
    with benchmark_run(options) as arguments:
        met = asyncio.run(measure(arguments.requests))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
