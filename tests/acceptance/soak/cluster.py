"""Two routers, two verifiers and two draft workers, which find each other through Redis with Sentinels.

A third router has latency targets, and two small verifiers of its own. On the other routers, the targets would refuse
requests that the run must not lose.
"""

import asyncio
import json
import math
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote

import aiohttp
from paceline.common.runtime.programs.process import ReadyLine
from paceline.local.child import Child, ProcessSpec

from bench.lib.checkout import RELEASE, checkout_environment
from bench.lib.machine import ROOT
from tests.acceptance.chaos.probes import DEADLINE_S
from tests.acceptance.overload import service as overload
from tests.acceptance.soak import heap, workload
from tests.compat.releases import unpack_release
from tests.support import redis_deployments as deployments
from tests.support.waiting import until

ROLES = ("verifier", "draft", "router")  # in the order of an upgrade
ROUTER_DRAIN_S = 0.2  # shorter than many responses, so that a drain cuts some off
MAX_SESSIONS = 1024  # one worker has room for all clients
# Caches fill and files rotate early in the run. A cache that is still filling cannot be told from a leak.
KV_TOKENS = 32_768
MEMORY_TIER_BYTES = 64 << 10
CONTINUATION_TOKENS = 16_384
AUDIT_FILE_BYTES = 8 << 20
TABLE_ENTRIES = 2048
FOLDER_BYTES = 16 << 20
RESPONSE_STORE_BYTES = 256 << 10


@dataclass(eq=False)
class Member:
    """One life of a service. Times are Unix seconds, as in the audit log."""

    host: str
    ready: ReadyLine
    is_release: bool = False
    ended_at: float = math.inf  # when it was killed or told to stop
    killed: bool = False

    @property
    def pid(self) -> int:
        """The process that serves, which for a router is its replica."""
        return (self.ready.pids or (self.ready.pid,))[0]


class Cluster:
    """Each role has a permanent member of this version, and a replaceable one that begins as the last release."""

    overloaded_router: Member

    def __init__(
        self, folder: Path, redis: deployments.Sentinels, state: deployments.Sentinels, http: aiohttp.ClientSession
    ) -> None:
        self.folder = folder
        self.redis = redis
        self.state = state  # the routers' state, for which the last release has no setting
        self.permanent: dict[str, Member] = {}
        self.replaceable: dict[str, Member] = {}
        self.members: list[Member] = []  # all that ever ran
        self.small_verifiers: list[ReadyLine] = []
        self.children: dict[str, Child] = {}  # by host
        self._http = http

    @property
    def running(self) -> list[Member]:
        return [member for member in self.members if member.ended_at == math.inf]

    @property
    def overloaded_service(self) -> overload.Service:
        router = self.overloaded_router.ready
        return overload.Service(router.address, f"http://{router.http}", self.folder / "keys.yaml")

    async def launch(self, role: str, *, is_release: bool, permanent: bool = False) -> None:
        host = self._new_host()
        machine = self.folder / ("permanent" if permanent else "replaceable")
        config = self._config(role, host, machine)
        if is_release:
            config.pop("state_redis", None)
        environment = checkout_environment(self.folder / RELEASE if is_release else ROOT)
        if permanent:
            config = _with_small_tables(role, config)
            environment = heap.probed_environment(environment, self.folder)
        member = Member(host, await self._start(role, host, config, environment), is_release)
        self.members.append(member)
        (self.permanent if permanent else self.replaceable)[role] = member

    async def launch_overloaded_service(self) -> None:
        """Its processes do not register, so it shares no worker with the other routers."""
        self.small_verifiers = await asyncio.gather(
            *map(self._start_small_verifier, (overload.PRIMARY, overload.FALLBACK))
        )
        host, machine = self._new_host(), self.folder / "overloaded"
        config = self._config("router", host, machine) | overload.TARGETS
        config |= {
            "registry": {},
            "verifiers": [ready.address for ready in self.small_verifiers],
            "routes_file": str(self.folder / "routes.yaml"),
            "routes_state_folder": str(machine / "routes"),
        }
        environment = heap.probed_environment(checkout_environment(ROOT), self.folder)
        self.overloaded_router = Member(host, await self._start("router", host, config, environment))

    async def _start_small_verifier(self, model_id: str) -> ReadyLine:
        host = self._new_host()
        config = {"host": host, "admin_host": host, "admin_port": 0, "max_sessions": overload.VERIFIER_SESSIONS}
        config["engine"] = {"model": overload.MODEL, "model_id": model_id, "threads": 1}
        return await self._start("verifier", host, config, checkout_environment(ROOT))

    def _new_host(self) -> str:
        """Like a pod, every process gets a new address."""
        number = len(self.children)
        return f"127.18.{number // 250}.{number % 250 + 1}"

    async def _start(self, role: str, host: str, config: dict[str, Any], environment: Mapping[str, str]) -> ReadyLine:
        path = self.folder / f"{role}-{host}.yaml"
        path.write_text(json.dumps(config))
        spec = ProcessSpec(role, ("-m", f"paceline.{role}", "--config", str(path)), environment=environment)
        child = self.children[host] = Child(spec, path.with_suffix(".log"), lambda *_: None)
        return await child.start()

    async def get(self, address: str, path: str) -> str:
        headers = {"authorization": f"Bearer {workload.api_key(workload.ADMIN)}"}
        async with self._http.get(f"http://{address}{path}", headers=headers, raise_for_status=True) as response:
            return await response.text()

    async def router_stats(self) -> dict[Member, Any]:
        return {
            member: json.loads(await self.get(member.ready.http, "/internal/status"))["stats"]
            for member in self.running
            if member.ready.http
        }

    async def num_sessions(self, member: Member) -> int:
        stats = await self.router_stats()
        if member in stats:
            return int(stats[member]["under_way"])
        workers = (worker for router in stats.values() for worker in router["workers"])
        return sum(worker["sessions"] for worker in workers if worker["address"] == member.ready.address)

    async def until_connected(self) -> None:
        expected = {member.ready.address for member in self.running if not member.ready.http}

        async def connected() -> bool:
            routers = (await self.router_stats()).values()
            return all({w["address"] for w in stats.get("workers", ()) if w["up"]} == expected for stats in routers)

        await until(connected, "every router to reach every worker")

    async def heap_snapshots(self, moment: str) -> heap.Snapshots:
        return {
            role: await heap.take_snapshot(member.pid, self.folder, f"{role}-{moment}")
            for role, member in (self.permanent | {"overloaded": self.overloaded_router}).items()
        }

    async def stop_routers(self) -> None:
        """Stop them cleanly, which seals their audit files."""
        routers = [self.overloaded_router, *(member for member in self.running if member.ready.http)]
        await asyncio.gather(*(self.children[router.host].stop(DEADLINE_S) for router in routers))

    def _config(self, role: str, host: str, machine: Path) -> dict[str, Any]:
        """``machine`` stands for a local disk, so the two routers share their usage only through Redis."""
        url = _url(self.redis)
        config: dict[str, Any] = {"registry": {"redis": url}}
        if role == "router":
            config |= {"grpc_host": host, "grpc_port": 0, "http_host": host, "http_port": 0}
            return config | {
                "affinity_redis": url,
                "state_redis": _url(self.state),
                "drain_timeout_s": ROUTER_DRAIN_S,
                "api_keys_file": str(self.folder / "keys.yaml"),
                "budget_state_folder": str(machine / "budgets"),
                "audit": {"folder": str(self.folder / "audit"), "file_bytes": AUDIT_FILE_BYTES},
                "tenant_content": {workload.PINNED: "text", workload.CAPPED: "hashes"},
            }
        model = workload.DRAFT_MODEL if role == "draft" else workload.TARGET
        config |= {"host": host, "admin_host": host, "admin_port": 0, "max_sessions": MAX_SESSIONS}
        config["engine"] = {"model": model, "threads": 1, "kv_tokens": KV_TOKENS}
        if role == "draft":
            return config | {"continuation": {"redis": url, "tokens": CONTINUATION_TOKENS}}
        config["step_tokens"] = 4096  # a wave of prompts
        return config | {"cache": {"memory_bytes": MEMORY_TIER_BYTES, "redis": url, "folder": str(machine / "cache")}}


def _url(deployment: deployments.Sentinels) -> str:
    sentinels = ",".join(f"{node.host}:{node.port}" for node in deployment.sentinels)
    password = quote(deployments.SENTINEL_PASSWORD)
    return f"redis+sentinel://{sentinels}/{deployments.MASTER_NAME}?sentinel_password={password}"


def _with_small_tables(role: str, config: dict[str, Any]) -> dict[str, Any]:
    """For the members whose memory is measured."""
    if role == "router":
        return config | {"affinity_prefixes": TABLE_ENTRIES, "response_store": {"memory_bytes": RESPONSE_STORE_BYTES}}
    if role == "verifier":
        return config | {"cache": config["cache"] | {"tracked_blocks": TABLE_ENTRIES, "folder_bytes": FOLDER_BYTES}}
    return config


@asynccontextmanager
async def running_cluster(folder: Path, response_cap: int) -> AsyncIterator[Cluster]:
    (folder / RELEASE).mkdir()
    unpack_release(RELEASE, ("services", "clients/python"), folder / RELEASE)
    overload.write_private(folder / "keys.yaml", workload.keys_file(response_cap) | overload.keys())
    (folder / "routes.yaml").write_text(json.dumps(overload.ROUTES))
    async with (
        deployments.sentinels(folder, 3) as redis,
        deployments.sentinels(folder, 3, "--maxmemory-policy", "noeviction") as state,
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as http,
    ):
        cluster = Cluster(folder, redis, state, http)
        try:
            await cluster.launch_overloaded_service()
            for role in ROLES:
                async with asyncio.TaskGroup() as tasks:
                    tasks.create_task(cluster.launch(role, is_release=False, permanent=True))
                    tasks.create_task(cluster.launch(role, is_release=True))
            await cluster.until_connected()
            yield cluster
        finally:
            await asyncio.gather(*(child.stop(0) for child in cluster.children.values()))
