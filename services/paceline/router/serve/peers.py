"""Decides whether a router that cannot serve should get traffic anyway.

It should while no router can serve, so that clients get 503 rather than a refused connection. It should not while
another one can: the fault is then its own, such as a wrong token or selector, and a rollout must not count it as ready.
"""

import asyncio
import socket
from collections.abc import Callable

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from paceline.common.runtime.machine.ports import authority
from paceline.common.runtime.rpc.server import CHANNEL_OPTIONS

PEERS_VARIABLE = "PACELINE_PEERS_HOST"  # a DNS name for all routers, such as a headless Service's
CHECK_INTERVAL_S = 1.0
CHECK_TIMEOUT_S = 3.0
MAX_PEERS = 32
_CHECKS_TO_LEAVE = 2  # routers notice the loss of the last verifier at slightly different times


class Peers:
    """Asks the routers at ``host`` on their health port. Without a host or port, there are none."""

    def __init__(self, host: str, port: int | None) -> None:
        self._address = (host, port) if host and port else None
        self._num_checks_served = _CHECKS_TO_LEAVE if self._address else 0  # a new router waits for the first check

    @property
    def serve_instead(self) -> bool:
        return self._num_checks_served >= _CHECKS_TO_LEAVE

    async def watch(self, can_serve: Callable[[], bool]) -> None:
        """Run until cancelled. The peers are asked only while this router cannot serve."""
        while True:
            is_served = not can_serve() and await self._any_serves()
            self._num_checks_served = self._num_checks_served + 1 if is_served else 0
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def _any_serves(self) -> bool:
        if self._address is None:
            return False
        host, port = self._address
        try:
            records = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except OSError, UnicodeError:
            return False
        addresses = [authority(str(address[0]), port) for *_, address in records[:MAX_PEERS]]
        return any(await asyncio.gather(*map(_serves, addresses)))


async def _serves(address: str) -> bool:
    async with grpc.aio.insecure_channel(address, CHANNEL_OPTIONS) as channel:
        check = health_pb2_grpc.HealthStub(channel).Check
        try:
            response = await check(health_pb2.HealthCheckRequest(), timeout=CHECK_TIMEOUT_S)
        except grpc.RpcError:
            return False
    return bool(response.status == health_pb2.HealthCheckResponse.SERVING)
