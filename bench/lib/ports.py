"""Ports for programs that must be told where to listen.

A port found by binding to 0 is ephemeral: before the program binds it, or while it restarts, the kernel may give it to
any other socket, even to an outgoing connection. These ports lie below Linux's default ephemeral range, and above that
of Ray's workers.
"""

import random
import socket
from collections.abc import Sequence
from contextlib import suppress

LOOPBACK = "127.0.0.1"
BUS_PORT_OFFSET = 10_000  # a Redis Cluster node also listens this far above its client port
PORTS = range(20_000, 32_768 - BUS_PORT_OFFSET)


def free_port(candidates: Sequence[int] = PORTS) -> int:
    """Return a port that is free, as is its bus port. No other call, in any process, gets it until this one exits."""
    for port in random.SystemRandom().sample(candidates, len(candidates)):
        with socket.socket(socket.AF_UNIX) as claim, suppress(OSError):
            claim.bind(f"\0paceline-test-port-{port}")  # the kernel releases an abstract name with its process
            for number in (port, port + BUS_PORT_OFFSET):
                with socket.socket() as probe:
                    probe.bind((LOOPBACK, number))
            claim.detach()
            return port
    raise OSError(f"none of {len(candidates)} ports is free")


def free_endpoints(count: int) -> list[tuple[str, int]]:
    return [(LOOPBACK, free_port()) for _ in range(count)]
