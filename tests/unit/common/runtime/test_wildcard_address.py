"""``::``, on which the Helm chart's routers listen, accepts both address families."""

import socket
from contextlib import closing

import pytest
from paceline.common.runtime.machine.ports import Reservation, shared_socket
from paceline.common.runtime.rpc.server import health_servers


@pytest.mark.parametrize("client", ["127.0.0.1", "::1"])
async def test_http_and_grpc_ports_accept(client: str) -> None:
    try:
        shared_socket(client, 0).close()
    except OSError:
        pytest.skip(f"this machine has no {client}")
    with closing(Reservation("port", "::", 0)) as reserved:
        with shared_socket("::", reserved.port) as listener:
            listener.listen()
            socket.create_connection((client, reserved.port)).close()
        (server,) = health_servers("::", reserved.port)
        await server.start()
        try:
            socket.create_connection((client, reserved.port)).close()
        finally:
            await server.stop(0)
