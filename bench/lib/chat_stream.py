"""Reads a streamed chat completion from any OpenAI-compatible server."""

import json
from collections.abc import AsyncGenerator, Mapping
from typing import Any

import httpx

CHAT_ROUTE = "/v1/chat/completions"


async def stream_chat(
    http: httpx.AsyncClient, body: Mapping[str, object], route: str = CHAT_ROUTE
) -> AsyncGenerator[Any]:
    """Yield the chunks, including one with the usage. Raises RuntimeError unless the response is complete."""
    streamed = {"stream": True, "stream_options": {"include_usage": True}, **body}
    async with http.stream("POST", route, json=streamed) as response:
        if response.is_error:
            raise RuntimeError(f"HTTP {response.status_code}: {(await response.aread()).decode()}")
        async for line in response.aiter_lines():
            if line == "data: [DONE]":
                return
            if line.startswith("data: "):
                chunk = json.loads(line.removeprefix("data: "))
                if "error" in chunk:
                    raise RuntimeError(f"the stream failed: {chunk['error']}")
                yield chunk
    raise RuntimeError("the stream was cut off")
