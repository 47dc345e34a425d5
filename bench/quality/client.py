"""Greedy, streamed chat completions over HTTP, with the router's account of each."""

from __future__ import annotations

import json
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import httpx

from bench.speculation.pair.client import Response

_TIMEOUT_S = 3600.0  # only ends a hang


class RequestFailed(RuntimeError):
    """The router refused a request, or its stream did not end normally."""


@dataclass(slots=True)
class Reply:
    stream: Response = field(default_factory=lambda: Response(time.perf_counter()))
    text: str = ""
    finish_reason: str = ""
    record: dict[str, Any] = field(default_factory=dict)  # the response's `paceline` object

    def add(self, chunk: Mapping[str, Any]) -> None:
        self.record = chunk.get("paceline", self.record)
        self.stream.prompt_tokens += chunk.get("prompt_token_ids", [])
        for choice in chunk["choices"]:
            self.text += choice["delta"].get("content") or ""
            self.finish_reason = choice["finish_reason"] or self.finish_reason
            self.stream.tokens += choice["token_ids"]
            self.stream.arrivals += [time.perf_counter()] * len(choice["token_ids"])


class Client:
    def __init__(self, http: httpx.AsyncClient, model: str) -> None:
        self._http = http
        self._model = model

    async def ask(self, question: str, max_tokens: int, options: Mapping[str, object]) -> Reply:
        """Stream an answer. Raises RequestFailed."""
        reply = Reply()
        body = {
            "model": self._model,
            "messages": [{"role": "user", "content": question}],
            "max_tokens": max_tokens,
            "temperature": 0,
            "return_token_ids": True,
            "stream": True,
            "stream_options": {"include_usage": True},
            **options,
        }
        async with self._http.stream("POST", "/v1/chat/completions", json=body) as response:
            if response.is_error:
                raise RequestFailed(f"HTTP {response.status_code}: {(await response.aread()).decode()}")
            async for line in response.aiter_lines():
                if line == "data: [DONE]":
                    return reply
                if line.startswith("data: "):
                    chunk = json.loads(line.removeprefix("data: "))
                    if "error" in chunk:
                        raise RequestFailed(f"the stream failed: {chunk['error']}")
                    reply.add(chunk)
        raise RequestFailed("the stream was cut off")


@asynccontextmanager
async def connect(url: str, model: str) -> AsyncIterator[Client]:
    """Yield a client that asks for ``model``."""
    # Without keep-alive, no request can race with the server closing an idle connection.
    limits = httpx.Limits(max_connections=None, max_keepalive_connections=0)
    async with httpx.AsyncClient(base_url=url, timeout=_TIMEOUT_S, limits=limits, trust_env=False) as http:
        yield Client(http, model)
