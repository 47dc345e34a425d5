"""Discovers a Redis deployment's topology and checks its version and configuration."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping
from contextlib import closing
from dataclasses import dataclass

from paceline.redis_client.address import Address, ServerRejectedError, authentication_error
from paceline.redis_client.local_server import MIN_VERSION
from paceline.redis_client.resp import ErrorReply, Pipeline, Reply, RespConnection, command

REPLICA_BUFFER_BYTES = 1 << 30
SETTINGS = ("lazyfree-lazy-eviction", "client-output-buffer-limit", "cluster-require-full-coverage")


@dataclass(frozen=True, slots=True)
class SlotRange:
    """An inclusive range of Cluster hash slots served by one master."""

    first: int
    last: int
    master: Address


@dataclass(frozen=True, slots=True)
class Topology:
    """The result of discovery."""

    ranges: tuple[SlotRange, ...]  # empty for a standalone server
    server: Address  # the server that was queried
    warnings: tuple[str, ...]
    evicts: bool = False  # whether any key may be evicted when the server is full


def discover(addresses: Collection[Address], deadline: float) -> Topology:
    """Query the first server that responds (blocking). A silent server uses only its share of the time.

    Raises OSError if none responds, or ServerRejectedError if one is unusable.
    """
    last_error: OSError = ConnectionError("no server address given")
    for num_remaining, address in zip(reversed(range(len(addresses))), addresses, strict=True):
        now = time.monotonic()
        try:
            return _discover_at(address, now + (deadline - now) / (1 + num_remaining))
        except ServerRejectedError:
            raise
        except OSError as error:
            last_error = error
    raise last_error


def _discover_at(address: Address, deadline: float) -> Topology:
    with closing(address.connect(deadline)) as connection:
        return _query_topology(address, connection, deadline)


def _query_topology(address: Address, connection: RespConnection, deadline: float) -> Topology:
    (reply,) = connection.execute(Pipeline(command(b"INFO")), deadline)
    if isinstance(reply, ErrorReply) and reply.text.startswith("NOAUTH"):  # other servers reject the connection itself
        raise authentication_error(reply.text)
    info = _parse_info(reply)
    check_version(info)
    ranges: tuple[SlotRange, ...] = ()
    if info.get("cluster_enabled") == "1":
        (slots,) = connection.execute(Pipeline(command(b"CLUSTER", b"SLOTS")), deadline)
        ranges = tuple(_parse_slots(address, slots))
        if not ranges:
            raise ConnectionError("the Cluster has no assigned slots")
    commands = [part for name in SETTINGS for part in command(b"CONFIG", b"GET", name.encode())]
    settings = dict(map(_parse_setting, connection.execute(Pipeline(commands, len(SETTINGS)), deadline)))
    evicts = info.get("maxmemory") != "0" and info.get("maxmemory_policy", "").startswith("allkeys-")
    return Topology(ranges, address, tuple(warnings(info, settings, private=address.private)), evicts)


@dataclass(frozen=True, slots=True)
class ServerUsage:
    """A server's memory use and key count."""

    size: int  # bytes of memory in use
    max_size: int  # 0 = no limit
    entries: int


def usage(address: Address, deadline: float) -> ServerUsage:
    """Query a server's usage (blocking). Raises OSError."""
    with closing(address.connect(deadline)) as connection:
        (reply,) = connection.execute(Pipeline(command(b"INFO")), deadline)
    info = _parse_info(reply)
    if "used_memory" not in info:
        raise ConnectionError("the server's INFO reply has no used_memory")
    keys = (
        int(text.partition("keys=")[2].partition(",")[0]) for name, text in info.items() if text.startswith("keys=")
    )
    return ServerUsage(int(info["used_memory"]), int(info.get("maxmemory", 0)), sum(keys))


def check_version(info: Mapping[str, str]) -> None:
    """Raise ServerRejectedError if the server is too old. One that reports no version is accepted."""
    version = info.get("redis_version", "")
    numbers = tuple(int(part) for part in version.split(".")[:2] if part.isdecimal())
    if numbers and numbers < MIN_VERSION:
        raise ServerRejectedError(
            f"expected Redis {'.'.join(map(str, MIN_VERSION))} or later, or Valkey, got {version}"
        )


def warnings(info: Mapping[str, str], settings: Mapping[str, str], *, private: bool) -> Iterable[str]:
    """Yield configuration problems, each with its remedy.

    Args:
        info: the fields of INFO.
        settings: the values of SETTINGS that the server disclosed.
        private: whether the server is local or password-protected.
    """
    if not info:
        yield "cannot read the server's configuration: set maxmemory, and set maxmemory-policy to allkeys-lfu"
    elif info.get("maxmemory") == "0":
        yield "the server has no memory limit and can exhaust the host's memory: set maxmemory"
    policy = info.get("maxmemory_policy", "")
    if info and not policy.startswith("allkeys-"):
        yield f"maxmemory-policy is {policy or 'unknown'}, so writes fail when memory is full: set it to allkeys-lfu"
    if settings.get("lazyfree-lazy-eviction") == "no":
        yield "evicting large values blocks all clients: set lazyfree-lazy-eviction to yes"
    limit = _replica_limit(settings.get("client-output-buffer-limit", ""))
    if int(info.get("connected_slaves", "0")) and 0 < limit < REPLICA_BUFFER_BYTES:
        yield f"replicas that lag by {limit >> 20} MiB are disconnected: raise client-output-buffer-limit for replicas"
    if info.get("cluster_enabled") == "1" and settings.get("cluster-require-full-coverage") == "yes":
        yield "losing one master stops the whole Cluster: set cluster-require-full-coverage to no"
    if not private:
        yield "anyone who can reach the server can read and write its data: set a password"


def _parse_info(reply: Reply) -> dict[str, str]:
    """Parse an INFO reply. The result is empty if the command is not permitted."""
    if not isinstance(reply, bytes):
        return {}
    lines = reply.decode(errors="replace").splitlines()
    return dict(line.split(":", 1) for line in lines if ":" in line and not line.startswith("#"))


def _parse_setting(reply: Reply) -> tuple[str, str]:
    """Parse a CONFIG GET reply. Many deployments forbid the command."""
    match reply:
        case [bytes(name), bytes(value)]:
            return name.decode(errors="replace"), value.decode(errors="replace")
    return "", ""


def _replica_limit(setting: str) -> int:
    """The hard limit in bytes for replicas, from ``normal 0 0 0 slave 268435456 67108864 60 pubsub …``; 0 is none."""
    words = setting.split()
    for name, limit in zip(words[::4], words[1::4], strict=False):
        if name in {"slave", "replica"} and limit.isdecimal():
            return int(limit)
    return 0


def _parse_slots(queried: Address, slots: Reply) -> Iterable[SlotRange]:
    """Parse a CLUSTER SLOTS reply. A master that reports no host is on the queried host."""
    for entry in slots if isinstance(slots, list) else ():
        match entry:
            case [int(first), int(last), [bytes() | None as host, int(port), *_], *_]:
                yield SlotRange(first, last, queried.peer((host or b"").decode(errors="replace"), port))
