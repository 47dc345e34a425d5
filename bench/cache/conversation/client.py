"""Starts a cluster for a model file, and streams completions of random tokens."""

import random
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import httpx

from bench.lib.chat_stream import stream_chat
from bench.lib.checkout import RunningCluster, paceline_up

_TOKEN_IDS = range(1000, 200_000)
_TIMEOUT_S = 900.0


class Served(NamedTuple):
    cluster: RunningCluster
    http: httpx.AsyncClient

    async def complete(self, prompt: Sequence[int], max_tokens: int) -> int:
        """Return the number of prompt tokens that were cached."""
        body = {"model": "m", "prompt": prompt, "max_tokens": max_tokens, "ignore_eos": True}
        chunks = [chunk async for chunk in stream_chat(self.http, body, "/v1/completions")]
        return int(chunks[-1]["usage"]["prompt_tokens_details"]["cached_tokens"])


def random_prompt(name: str, length: int) -> list[int]:
    return random.Random(name).choices(_TOKEN_IDS, k=length)  # noqa: S311


@asynccontextmanager
async def serving(checkout: Path, file: Path, settings: Sequence[str] = ()) -> AsyncIterator[Served]:
    """The cluster has the default cache tiers, which start empty, and no draft model."""
    with tempfile.TemporaryDirectory(prefix="paceline-conversation-") as folder:
        options = [f"--model={file}", "--draft-model=none", "--served-model-name=m"]
        options += [f"--set={setting}" for setting in (f"cache.folder={folder}", *settings)]
        with paceline_up(checkout, options) as cluster:
            async with httpx.AsyncClient(
                base_url=cluster.addresses["http"], timeout=_TIMEOUT_S, trust_env=False
            ) as http:
                yield Served(cluster, http)
