"""Runs llama-server with a slot per stream, a greedy-only sampler and no prompt cache."""

import asyncio
import json
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

import httpx

from bench.lib.polling import wait_until
from bench.native_peers.llama_cpp.programs import LLAMA_CPP, SERVER
from bench.native_peers.peer import RESPONSE_TIMEOUT_S, Completion, PrefillTime, peer_process

GREEDY = {"temperature": 0.0, "samplers": ["top_k"], "top_k": 1, "cache_prompt": False, "return_tokens": True}
_BATCH_TOKENS = 512  # its default physical batch; an equal logical batch only makes progress events more frequent
_MIN_PROJECTED_SHARE = 0.25


class LlamaCpp:
    def __init__(self, http: httpx.AsyncClient, slots: int = 1) -> None:
        self.slots = slots
        self._http = http

    async def complete(self, prompt: Sequence[int], max_tokens: int, *, ignore_eos: bool = False) -> Completion:
        body = {**GREEDY, "prompt": list(prompt), "n_predict": max_tokens, "ignore_eos": ignore_eos}
        response = await self._http.post("/completion", json=body)
        if response.is_error:
            raise RuntimeError(f"llama.cpp: expected a completion, got {response.text}")
        result = response.json()
        timings = result["timings"]
        return Completion(result["tokens"], timings["prompt_ms"] / 1e3, timings["predicted_ms"] / 1e3)

    async def tokenize(self, text: str) -> list[int]:
        response = await self._http.post("/tokenize", json={"content": text, "add_special": True})
        return list(response.raise_for_status().json()["tokens"])

    async def top_logprobs(self, prompt: Sequence[int], count: int, *, cached: bool = False) -> dict[int, float]:
        """Return the likeliest next tokens with their raw log probabilities."""
        body = {**GREEDY, "prompt": list(prompt), "n_predict": 1, "n_probs": count, "cache_prompt": cached}
        result = (await self._http.post("/completion", json=body)).raise_for_status().json()
        return {entry["id"]: entry["logprob"] for entry in result["completion_probabilities"][0]["top_logprobs"]}

    async def speed(self, prompts: Sequence[Sequence[int]], num_tokens: int) -> float:
        """Generate ``num_tokens`` for all prompts concurrently, and return the tokens/s, prefill included."""
        started = time.perf_counter()
        completions = await asyncio.gather(*(self.complete(prompt, num_tokens, ignore_eos=True) for prompt in prompts))
        return sum(len(completion.tokens) for completion in completions) / (time.perf_counter() - started)

    async def prefill(self, prompt: Sequence[int], limit_s: float) -> PrefillTime:
        """Later tokens attend to more keys, so the mean rate so far gives a lower bound on the whole time."""
        body = {**GREEDY, "prompt": list(prompt), "n_predict": 1, "stream": True, "return_progress": True}
        async with self._http.stream("POST", "/completion", json=body) as response:
            async for line in response.raise_for_status().aiter_lines():
                event = json.loads(line.removeprefix("data: ")) if line.startswith("data: ") else {}
                if event.get("stop"):
                    return PrefillTime(event["timings"]["prompt_ms"] / 1e3)
                if progress := event.get("prompt_progress"):
                    share, elapsed_s = progress["processed"] / len(prompt), progress["time_ms"] / 1e3
                    is_known = share >= _MIN_PROJECTED_SHARE or elapsed_s > limit_s
                    if 0 < share < 1 and is_known and elapsed_s / share > limit_s:
                        return PrefillTime(elapsed_s / share, f"{progress['processed']} tokens in {elapsed_s:.0f} s")
        raise RuntimeError("llama.cpp: the stream ended before the first token")


@asynccontextmanager
async def llama_server(
    gguf: str, *options: str, threads: int, slots: int = 1, context_tokens: int = 1024
) -> AsyncIterator[LlamaCpp]:
    """``context_tokens`` is per slot, for prompt and output."""
    command = [await asyncio.to_thread(LLAMA_CPP.program, SERVER), "--model", gguf, *options]
    command += ["--threads", str(threads), "--parallel", str(slots), "--ctx-size", str(context_tokens * slots)]
    command += ["--batch-size", str(_BATCH_TOKENS), "--cache-ram", "0", "--fit", "off", "--offline"]
    with tempfile.TemporaryDirectory(prefix="llama-") as folder:
        socket = f"{folder}/server.sock"
        transport = httpx.AsyncHTTPTransport(
            uds=socket, trust_env=False, limits=httpx.Limits(max_keepalive_connections=0)
        )
        async with (
            peer_process([*command, "--host", socket]) as process,
            httpx.AsyncClient(transport=transport, base_url="http://localhost", timeout=RESPONSE_TIMEOUT_S) as http,
        ):
            await wait_until_loaded(process, http)
            yield LlamaCpp(http, slots)


async def wait_until_loaded(process: asyncio.subprocess.Process, http: httpx.AsyncClient) -> None:
    async def is_ready() -> bool:
        if process.returncode is not None:
            raise RuntimeError(f"{SERVER} exited with status {process.returncode}")
        with suppress(httpx.TransportError):
            return (await http.get("/health")).is_success
        return False

    await wait_until(is_ready, f"{SERVER} to load its model")
