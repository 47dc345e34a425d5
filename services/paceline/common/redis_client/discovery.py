"""Inspects a Redis server: its mode, version, configuration and memory use."""

import asyncio
import time
from collections.abc import AsyncIterator, Coroutine, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

from redis.asyncio import Redis
from redis.exceptions import ResponseError

from paceline.common.redis_client.address import Address, ServerRejectedError, as_os_error
from paceline.common.redis_client.local_server import MIN_VERSION
from paceline.common.redis_client.locator import PrimaryLocator

REPLICA_BUFFER_BYTES = 1 << 30
SETTINGS = ("lazyfree-lazy-eviction", "client-output-buffer-limit", "cluster-require-full-coverage")
_UNPROTECTED = "anyone who can reach the server can read and write its data: set a password"


@dataclass(frozen=True, slots=True)
class ServerInfo:
    address: Address  # with Sentinel, that of the primary
    cluster_seed: Address | None  # a TCP address of the server's Cluster, if it belongs to one
    warnings: tuple[str, ...]  # for a cache
    state_warnings: tuple[str, ...]  # for a server that must keep its keys
    eviction_policy: str  # empty if it evicts no key at all, not even one that expires; or if that is unknown
    run_id: str  # identifies the process; empty if unknown
    read_only: bool | None  # whether it is a replica that refuses writes; None if INFO is not permitted

    @property
    def evicts(self) -> bool:
        """Whether any key may be evicted when the server is full, even one that never expires."""
        return self.eviction_policy.startswith("allkeys-")


async def discover(address: Address, timeout_s: float) -> ServerInfo:
    """Inspect a server. Raises OSError if it does not respond in time, or ServerRejectedError if it is unusable."""
    if address.sentinels:
        async with aclosing(PrimaryLocator(address)) as locator:
            address = (await locator.locate()).address
    settings: dict[Any, Any] = {}
    async with _temporary_client(address, timeout_s) as client:
        info = {name: str(value) for name, value in (await _read_info(client)).items()}
        check_version(info)
        if info.get("redis_mode", info.get("server_mode")) == "sentinel":
            raise ServerRejectedError(
                "expected a data server, got a Sentinel: use redis+sentinel://HOST:PORT/MASTER_NAME"
            )
        for name in SETTINGS:
            with suppress(ResponseError):  # many deployments forbid CONFIG
                settings |= await client.config_get(name)
        seed = await _cluster_seed(client, address, info)
    return ServerInfo(
        address,
        seed,
        warnings=tuple(warnings(info, settings, private=address.private)),
        state_warnings=tuple(state_warnings(info, private=address.private)),
        eviction_policy=_eviction_policy(info),
        run_id=info.get("run_id", ""),
        read_only=info.get("slave_read_only") == "1" if info else None,
    )


def _eviction_policy(info: Mapping[str, str]) -> str:
    policy = info.get("maxmemory_policy", "")
    return "" if info.get("maxmemory") == "0" or policy == "noeviction" else policy


async def _cluster_seed(client: Redis, address: Address, info: Mapping[str, str]) -> Address | None:
    if info.get("cluster_enabled") == "1":
        return address if address.host else address.peer("localhost", int(info.get("tcp_port", 0)))
    if info:
        return None
    try:  # without INFO, a Cluster is recognised by the command that its clients need anyway
        slots = await client.execute_command("CLUSTER", "SLOTS")
    except ResponseError:
        return None
    if not slots:
        raise ConnectionError("the Cluster has no assigned slots")
    host, port, *_ = slots[0][2]
    return address if address.host else address.peer((host or b"localhost").decode(), port)


@dataclass(frozen=True, slots=True)
class ServerUsage:
    """A server's memory use and key count. The field names are keys of ``--json`` output."""

    size: int  # bytes of memory in use
    max_size: int  # 0 = no limit
    entries: int


def usage(address: Address, deadline: float) -> ServerUsage:
    """Query a server's usage, blocking until the monotonic deadline at most. Raises OSError."""

    async def query() -> dict[str, Any]:
        async with _temporary_client(address, deadline - time.monotonic()) as client:
            return await _read_info(client)

    info = run_blocking(query())
    if "used_memory" not in info:
        raise ConnectionError("the server's INFO reply has no used_memory")
    num_keys = sum(database["keys"] for name, database in info.items() if name[:2] == "db" and name[2:].isdecimal())
    return ServerUsage(info["used_memory"], info.get("maxmemory", 0), num_keys)


async def capacity_bytes(address: Address, timeout_s: float) -> int:
    """Return the sum of all primaries' maxmemory, or 0 if one has no limit or hides it. Raises OSError."""

    async def limit_of(primary: Address) -> int:
        async with _temporary_client(primary, timeout_s) as client:
            return int((await _read_info(client)).get("maxmemory", 0))

    server = await discover(address, timeout_s)
    primaries = [server.address]
    if (seed := server.cluster_seed) is not None:
        async with _temporary_client(server.address, timeout_s) as client:
            slots = await client.execute_command("CLUSTER", "SLOTS")
        endpoints = {(host, port) for _, _, (host, port, *_), *_ in slots}
        primaries = [seed.peer(host.decode() if host else seed.host, port) for host, port in endpoints]
    limits = await asyncio.gather(*map(limit_of, primaries))
    return sum(limits) if all(limits) else 0


def run_blocking[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine in a thread of its own, since the caller's thread may already have an event loop."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, coroutine).result()


def check_version(info: Mapping[str, str]) -> None:
    """Raise ServerRejectedError if the server is too old. One that reports no version is accepted."""
    version = info.get("redis_version", "")
    numbers = tuple(int(part) for part in version.split(".")[:2] if part.isdecimal())
    if numbers and numbers < MIN_VERSION:
        raise ServerRejectedError(
            f"expected Redis {'.'.join(map(str, MIN_VERSION))} or later, or Valkey, got {version}"
        )


def require_no_eviction(server: ServerInfo) -> None:
    """Raise ServerRejectedError if the server drops keys when it is full."""
    if server.eviction_policy:
        raise ServerRejectedError(
            f"expected the maxmemory-policy noeviction, got {server.eviction_policy}, "
            "with which a full server drops conversations and budgets"
        )


def warnings(info: Mapping[str, str], settings: Mapping[str, str], *, private: bool) -> Iterable[str]:
    """Yield the configuration problems of a cache, each with its remedy.

    Args:
        info: the fields of INFO.
        settings: the values of SETTINGS that the server disclosed.
        private: whether the server is local or password-protected.
    """
    if not info:
        yield "cannot read the server's configuration: set maxmemory, and set maxmemory-policy to allkeys-lru"
    elif info.get("maxmemory") == "0":
        yield "the server has no memory limit and can exhaust the host's memory: set maxmemory"
    policy = info.get("maxmemory_policy", "")
    if info and not policy.startswith("allkeys-"):
        yield f"maxmemory-policy is {policy or 'unknown'}, so writes fail when memory is full: set it to allkeys-lru"
    if settings.get("lazyfree-lazy-eviction") == "no":
        yield "evicting large values blocks all clients: set lazyfree-lazy-eviction to yes"
    limit = _replica_limit(settings.get("client-output-buffer-limit", ""))
    if int(info.get("connected_slaves", "0")) and 0 < limit < REPLICA_BUFFER_BYTES:
        yield f"replicas that lag by {limit >> 20} MiB are disconnected: raise client-output-buffer-limit for replicas"
    if info.get("cluster_enabled") == "1" and settings.get("cluster-require-full-coverage") == "yes":
        yield "losing one master stops the whole Cluster: set cluster-require-full-coverage to no"
    if not private:
        yield _UNPROTECTED


def state_warnings(info: Mapping[str, str], *, private: bool) -> Iterable[str]:
    """As ``warnings``, for a server that must keep its keys."""
    if not info:
        yield "cannot read the server's configuration: set maxmemory-policy to noeviction, and appendonly to yes"
    if info.get("aof_enabled") == "0" and info.get("connected_slaves") == "0":
        yield "a crash of the server loses conversations and budgets: set appendonly to yes, or add a replica"
    if not private:
        yield _UNPROTECTED


@asynccontextmanager
async def _temporary_client(address: Address, timeout_s: float) -> AsyncIterator[Redis]:
    with as_os_error():
        async with address.standalone_client(timeout_s) as client, asyncio.timeout(timeout_s):
            yield client


async def _read_info(client: Redis) -> dict[str, Any]:
    """Return the fields of INFO, or none if the command is not permitted."""
    try:
        return dict(await client.info())
    except ResponseError:
        return {}


def _replica_limit(setting: str) -> int:
    """The hard limit in bytes for replicas, from ``normal 0 0 0 slave 268435456 67108864 60 pubsub …``; 0 is none."""
    words = setting.split()
    for name, limit in zip(words[::4], words[1::4], strict=False):
        if name in {"slave", "replica"} and limit.isdecimal():
            return int(limit)
    return 0
