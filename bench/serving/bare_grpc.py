"""The CPU time of streaming one message from a bare gRPC server, a lower bound for a streamed round.

The server runs in the caller's process. The clients run this file as a script, so that their CPU time is not counted.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncIterator
from typing import Any

import grpc

_SERVICE = "bench.Bare"
_METHOD = "Read"


async def cpu_s_per_message(message: bytes, num_clients: int, messages_per_client: int) -> float:
    num_connected = 0
    all_connected = asyncio.Event()
    started = 0.0

    async def stream(request: bytes, context: Any) -> AsyncIterator[bytes]:
        nonlocal num_connected, started
        num_connected += 1
        if num_connected == num_clients:
            started = time.process_time()
            all_connected.set()
        await all_connected.wait()
        for _ in range(messages_per_client):
            yield message
            await asyncio.sleep(0)

    server = grpc.aio.server()
    handler: Any = grpc.unary_stream_rpc_method_handler(stream)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(_SERVICE, {_METHOD: handler}),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        clients = await asyncio.create_subprocess_exec(sys.executable, "-P", __file__, str(port), str(num_clients))
        if await clients.wait():
            raise RuntimeError(f"the gRPC clients exited with status {clients.returncode}")
        return (time.process_time() - started) / messages_per_client / num_clients
    finally:
        await server.stop(None)


async def _run_clients(port: int, num_clients: int) -> None:
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:

        async def read_stream() -> None:
            call: Any = channel.unary_stream(f"/{_SERVICE}/{_METHOD}")
            async for _ in call(b""):
                pass

        await asyncio.gather(*(read_stream() for _ in range(num_clients)))


if __name__ == "__main__":
    asyncio.run(_run_clients(*map(int, sys.argv[1:])))
