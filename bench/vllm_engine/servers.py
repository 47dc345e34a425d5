"""Starts `vllm serve`, and times any OpenAI-compatible server with one client."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import httpx

MODEL_NAME = "target"
TIMEOUT_S = 1800.0
STOP_GRACE_S = 30.0
POLL_S = 0.5


class StartFailed(Exception):
    pass


@asynccontextmanager
async def vllm_serve(folder: Path, args: Sequence[str], log: Path) -> AsyncIterator[str]:
    """Yield the server's URL. Raises StartFailed."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    command = ["-m", "vllm.entrypoints.cli.main", "serve", str(folder), f"--served-model-name={MODEL_NAME}"]
    command += ["--host=127.0.0.1", f"--port={port}", "--generation-config=vllm", *args]
    with log.open("wb") as output:
        server = await asyncio.create_subprocess_exec(
            sys.executable, *command, stdout=output, stderr=output, start_new_session=True
        )
    try:
        url = f"http://127.0.0.1:{port}"
        deadline_s = time.monotonic() + TIMEOUT_S
        while not await _is_healthy(url):
            if server.returncode is not None or time.monotonic() > deadline_s:
                raise StartFailed(f"vllm serve did not start; see {log}")
            await asyncio.sleep(POLL_S)
        yield url
    finally:
        for signum in (signal.SIGTERM, signal.SIGKILL):  # its workers must release the GPU for the next server
            with suppress(ProcessLookupError, TimeoutError):
                os.killpg(server.pid, signum)
                await asyncio.wait_for(server.wait(), STOP_GRACE_S)


async def _is_healthy(url: str) -> bool:
    with suppress(httpx.TransportError):
        async with httpx.AsyncClient(trust_env=False) as http:
            return (await http.get(f"{url}/health")).is_success
    return False


def client(url: str) -> httpx.AsyncClient:
    return httpx.AsyncClient(base_url=url, timeout=TIMEOUT_S, trust_env=False, limits=httpx.Limits())


async def complete(http: httpx.AsyncClient, prompt: Sequence[int], **options: Any) -> Any:
    body = {"model": MODEL_NAME, "prompt": list(prompt), "ignore_eos": True, "temperature": 0, **options}
    response = await http.post("/v1/completions", json=body)
    if not response.is_success:
        raise RuntimeError(f"{response.url} answered {response.status_code}: {response.text}")
    return response.json()


async def tokens_per_second(url: str, prompts: Sequence[Sequence[int]], max_tokens: int, concurrency: int) -> float:
    """Complete the prompts greedily, ``concurrency`` at a time. The time includes their prefills."""
    slots = asyncio.Semaphore(concurrency)

    async def count_tokens(http: httpx.AsyncClient, prompt: Sequence[int]) -> int:
        async with slots:
            return int((await complete(http, prompt, max_tokens=max_tokens))["usage"]["completion_tokens"])

    async with client(url) as http:
        started_s = time.perf_counter()
        counts = await asyncio.gather(*(count_tokens(http, prompt) for prompt in prompts))
        return sum(counts) / (time.perf_counter() - started_s)
