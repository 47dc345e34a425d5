"""Timed, streamed chat completions over HTTP."""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any

import httpx

from bench.lib.chat_stream import stream_chat
from bench.speculation.pair.workload import Prompt

Speculation = Mapping[str, object]
PLAIN: Speculation = {"mode": "off"}
DEFAULT: Speculation = {}
_COUNTERS = (
    "rounds", "committed_tokens", "drafted_tokens", "verified_tokens", "missed_drafts", "draft_wait_us",
    "verify_wait_us",
)  # fmt: skip


def fixed(k: int, drafter: str = "model") -> Speculation:
    """Request ``k`` draft tokens in every round; 0 means plain decoding."""
    return {"mode": "fixed", "max_draft_tokens": k, "drafter": drafter} if k else PLAIN


@dataclass(slots=True)
class Response:
    """A streamed response. Each round is one chunk."""

    sent_at: float
    arrivals: list[float] = field(default_factory=list)  # the arrival time of each token
    tokens: list[int] = field(default_factory=list)
    prompt_tokens: list[int] = field(default_factory=list)
    cached_tokens: int = 0
    counters: Counter[str] = field(default_factory=Counter)  # the router's counters after the first chunk

    @property
    def ttft_s(self) -> float:
        return self.arrivals[0] - self.sent_at

    @property
    def total_s(self) -> float:
        return self.arrivals[-1] - self.sent_at

    @property
    def num_uncached_tokens(self) -> int:
        return len(self.prompt_tokens) - self.cached_tokens

    @property
    def rate(self) -> float:
        """Tokens/s after the first chunk, which excludes the prefill."""
        first = self.arrivals[0]
        later = [moment for moment in self.arrivals if moment > first]
        if not later:
            raise ValueError("the response ended with its first chunk, so it has no decode rate")
        return len(later) / (max(later) - first)


class Client:
    """The only client of a cluster, so that the router's counters describe its requests."""

    def __init__(self, http: httpx.AsyncClient, model: str) -> None:
        self._http = http
        self._model = model

    async def complete(
        self,
        prompt: Prompt,
        speculation: Speculation,
        max_tokens: int,
        *,
        counters: bool = False,
        cancel_after: int | None = None,
        **options: object,
    ) -> Response:
        """Stream one completion, which is greedy unless ``options`` set a temperature.

        A response's own wait times include its prefill, so ``counters`` records the router's from the first chunk on.
        ``cancel_after`` tokens sample the start of a long answer, for which the router may plan differently.
        """
        response = Response(time.perf_counter())
        before = None
        async with aclosing(self._stream(prompt, speculation, max_tokens, options)) as chunks:
            async for chunk in chunks:
                response.prompt_tokens += chunk.get("prompt_token_ids", [])
                if tokens := _tokens(chunk):
                    response.arrivals += [time.perf_counter()] * len(tokens)
                    response.tokens += tokens
                    if counters and before is None:
                        before = asyncio.create_task(self._counters())
                if chunk.get("usage"):
                    response.cached_tokens = chunk["usage"]["prompt_tokens_details"]["cached_tokens"]
                if cancel_after is not None and len(response.tokens) >= cancel_after:
                    break
        if before is not None:
            first = await before
            response.counters = await self._counters() - first
        return response

    async def status(self) -> Any:
        return (await self._http.get("/internal/status")).raise_for_status().json()

    async def _counters(self) -> Counter[str]:
        status = await self.status()
        return Counter({name: status["stats"]["rounds"][name] for name in _COUNTERS})

    def _stream(
        self, prompt: Prompt, speculation: Speculation, max_tokens: int, options: Mapping[str, object]
    ) -> AsyncGenerator[Any]:
        body = {
            "model": self._model,
            "messages": prompt.messages,
            "chat_template_kwargs": prompt.template_kwargs,
            "max_tokens": max_tokens,
            "temperature": 0,
            "seed": prompt.seed,
            "speculation": {**speculation, "continuations": False},
            "return_token_ids": True,
            **options,
        }
        return stream_chat(self._http, body)


def _tokens(chunk: Any) -> list[int]:
    return [token for choice in chunk["choices"] for token in choice["token_ids"]]
