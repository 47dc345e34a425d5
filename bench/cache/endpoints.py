"""Addresses for local Redis servers."""

from __future__ import annotations

import socket
from contextlib import suppress

LOOPBACK = "127.0.0.1"
BUS_PORT_OFFSET = 10_000  # the Cluster bus port is this much higher than the client port


def free_endpoints(count: int) -> list[tuple[str, int]]:
    """Return loopback endpoints whose ports and bus ports are free."""
    ports: set[int] = set()
    while len(ports) < count:
        with socket.socket() as one, socket.socket() as other, suppress(OSError, OverflowError):
            one.bind((LOOPBACK, 0))
            port = int(one.getsockname()[1])
            other.bind((LOOPBACK, port + BUS_PORT_OFFSET))
            ports.add(port)
    return [(LOOPBACK, port) for port in ports]
