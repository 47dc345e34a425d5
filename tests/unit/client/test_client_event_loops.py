"""An AsyncClient that is created outside any event loop, and used on several in turn."""

import asyncio
import subprocess
import sys

from tests.support.waiting import PATIENCE_S
from tests.unit.client.test_client_scripted import TEXT, Act, FakeRouter, Server

# It runs in a process of its own, where no loop has existed before.
SCRIPT = """
import asyncio, gc, sys
import grpc
from paceline_client import AsyncClient, StreamClosedError

client = AsyncClient(sys.argv[1])
stream = client.stream("hello")

def count_channels():
    gc.collect()
    return sum(isinstance(value, grpc.aio.Channel) for value in gc.get_objects())

for _ in range(5):
    print(asyncio.run(client.generate("hello")).text)
print(asyncio.run(stream.result()).text)
print(asyncio.run(client.models())[0].id)
assert count_channels() <= 2, count_channels()
asyncio.run(client.close())
try:
    asyncio.run(client.generate("hello"))
except StreamClosedError:
    print("closed")
"""


async def test_a_module_level_client_serves_successive_loops():
    async with Server(FakeRouter(Act(tokens=4))) as server:
        command = [sys.executable, "-c", SCRIPT, server.address]
        process = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=PATIENCE_S)
    assert process.stdout.splitlines() == [*[TEXT] * 6, "demo", "closed"], process.stderr
    assert "Traceback" not in process.stderr
    assert process.returncode == 0
