"""Starts `vllm serve`, and times any OpenAI-compatible server with one client."""

import asyncio
import json
import os
import re
import signal
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import httpx

from bench.lib.ports import free_port

MODEL_NAME = "target"
TIMEOUT_S = 1800.0
STOP_GRACE_S = 30.0
POLL_S = 0.5


class StartFailed(Exception):
    pass


@asynccontextmanager
async def vllm_serve(folder: Path, args: Sequence[str], log: Path) -> AsyncIterator[str]:
    """Yield the server's URL. Raises StartFailed."""
    port = free_port()
    command = ["-m", "vllm.entrypoints.cli.main", "serve", str(folder), f"--served-model-name={MODEL_NAME}"]
    command += ["--host=127.0.0.1", f"--port={port}", "--generation-config=vllm", *args]
    env = os.environ | {"VLLM_USE_RUST_FRONTEND": "1"}  # the faster one
    with log.open("wb") as output:
        server = await asyncio.create_subprocess_exec(
            sys.executable, *command, stdout=output, stderr=output, env=env, start_new_session=True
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
                async with asyncio.timeout(STOP_GRACE_S):
                    await server.wait()


def describe_backends(log: Path) -> str:
    """Name the kernels that vLLM chose. Without FlashInfer, plain vLLM is a slower baseline than usual."""
    text = log.read_text(errors="replace")
    attention = ", ".join(dict.fromkeys(re.findall(r"Using (\S+) attention backend", text))) or "not logged"
    sampler = "yes" if "Using FlashInfer for top-p" in text else "no"
    disabled = "; FlashInfer is disabled, so run `vllm download-kernels`" if "kernels are disabled" in text else ""
    return f"attention backend: {attention}; FlashInfer's sampler: {sampler}{disabled}"


async def _is_healthy(url: str) -> bool:
    with suppress(httpx.TransportError):
        async with httpx.AsyncClient(trust_env=False) as http:
            return (await http.get(f"{url}/health")).is_success
    return False


def client(url: str) -> httpx.AsyncClient:
    return httpx.AsyncClient(base_url=url, timeout=TIMEOUT_S, trust_env=False, limits=httpx.Limits())


def _body(prompt: Sequence[int], **options: Any) -> dict[str, Any]:
    return {"model": MODEL_NAME, "prompt": list(prompt), "ignore_eos": True, "temperature": 0, **options}


async def complete(http: httpx.AsyncClient, prompt: Sequence[int], **options: Any) -> Any:
    response = await http.post("/v1/completions", json=_body(prompt, **options))
    if not response.is_success:
        raise RuntimeError(f"{response.url} answered {response.status_code}: {response.text}")
    return response.json()


class FirstToken(NamedTuple):
    seconds: float
    cached_tokens: int


async def time_first_token(url: str, prompt: Sequence[int]) -> FirstToken:
    """Time a whole request for one token. Unlike httpx, aiohttp makes a new client cheaply."""
    async with aiohttp.ClientSession(url) as http:
        started_s = time.perf_counter()
        async with http.post("/v1/completions", json=_body(prompt, max_tokens=1)) as response:
            response.raise_for_status()
            usage = (await response.json())["usage"]
        return FirstToken(time.perf_counter() - started_s, usage["prompt_tokens_details"]["cached_tokens"])


class Sample(NamedTuple):
    tokens_per_s: float
    texts: list[str]
    tokens_per_chunk: float


async def take_sample(url: str, prompts: Sequence[Sequence[int]], *, stream: bool = False, **options: Any) -> Sample:
    """Complete the prompts concurrently, by default greedily. The time includes their prefills.

    The client shares the servers' cores, so it uses aiohttp, which is cheaper than httpx, and parses afterwards.
    """
    if stream:
        options |= {"stream": True, "stream_options": {"include_usage": True}}

    async def read(http: aiohttp.ClientSession, prompt: Sequence[int]) -> bytes:
        async with http.post("/v1/completions", json=_body(prompt, **options)) as response:
            if not response.ok:
                raise RuntimeError(f"{response.url} answered {response.status}: {await response.text()}")
            return await response.read()

    connector, timeout = aiohttp.TCPConnector(limit=0), aiohttp.ClientTimeout(TIMEOUT_S)
    async with aiohttp.ClientSession(url, connector=connector, timeout=timeout) as http:
        started_s = time.perf_counter()
        bodies = await asyncio.gather(*(read(http, prompt) for prompt in prompts))
        elapsed_s = time.perf_counter() - started_s
    responses = [stream_events(body) if stream else [json.loads(body)] for body in bodies]
    texts = ["".join(choice["text"] for event in events for choice in event["choices"]) for events in responses]
    num_tokens = sum(events[-1]["usage"]["completion_tokens"] for events in responses)
    num_chunks = sum(bool(choice["text"]) for events in responses for event in events for choice in event["choices"])
    return Sample(num_tokens / elapsed_s, texts, num_tokens / max(1, num_chunks))


async def read_to_first_text(response: aiohttp.ClientResponse) -> bytes:
    """Return a chat stream's events up to the first with any content."""
    head = b""
    async for line in response.content:
        head += line
        if line.startswith(b"data: {") and any(one["delta"].get("content") for one in json.loads(line[6:])["choices"]):
            break
    return head


def stream_events(body: bytes) -> list[Any]:
    events = [json.loads(line.removeprefix(b"data: ")) for line in body.splitlines() if line.startswith(b"data: {")]
    if not (events and events[-1].get("usage")):
        raise RuntimeError(f"a stream ended early, with {body[-500:]!r}")
    return events
