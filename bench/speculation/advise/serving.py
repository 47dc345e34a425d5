"""Serves prompts under a constant load, on one cluster for each candidate. The idle clusters stay up."""

import asyncio
import json
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any

import httpx
from paceline.advisor.advice import DrafterOption
from paceline.local.cache import OWN
from paceline.local.cluster import ClusterSpec, LocalCluster
from paceline.local.spec import NO_MODEL

from bench.speculation.pair.client import DEFAULT, Client, Response, Speculation
from bench.speculation.pair.pairs import log_progress
from bench.speculation.pair.workload import WARM_UP, Prompt

NUM_TENANTS = 256
KV_BYTES = 3 << 29  # several clusters share the machine's memory
_TIMEOUT_S = 600.0


class Server:
    """A cluster with many tenants. A prompt that is repeated under a new tenant is in none of its prefix caches."""

    def __init__(self, cluster: LocalCluster, stack: AsyncExitStack) -> None:
        self._cluster = cluster
        self._stack = stack
        self._tenants = iter(range(NUM_TENANTS))

    def new_tenant(self) -> Client:
        assert self._cluster.router is not None
        http = httpx.AsyncClient(
            base_url=self._cluster.http_url,
            headers={"Authorization": f"Bearer {_api_key(next(self._tenants))}"},
            timeout=_TIMEOUT_S,
            limits=httpx.Limits(max_keepalive_connections=0),
            trust_env=False,
        )
        self._stack.push_async_callback(http.aclose)
        return Client(http, self._cluster.router.model_id)

    async def closed_loop(
        self, prompts: Sequence[Prompt], speculation: Speculation, num_streams: int, **options: Any
    ) -> list[Response]:
        """Return a response to each prompt, or to each stream if those are more. No stream stops before that."""
        num_measured = max(len(prompts), num_streams)
        tenants = [self.new_tenant() for _ in range(2 + (num_measured + 2 * num_streams) // len(prompts))]
        numbers = count()
        responses: dict[int, Response] = {}
        done = asyncio.Event()

        async def stream() -> None:
            for number in numbers:
                cycle, index = divmod(number, len(prompts))
                response = await tenants[cycle % len(tenants)].complete(prompts[index], speculation, **options)
                if number < num_measured:
                    responses[number] = response
                if len(responses) == num_measured:
                    done.set()
                    return

        async with asyncio.TaskGroup() as group:
            streams = [group.create_task(stream()) for _ in range(num_streams)]
            await done.wait()
            for task in streams:
                task.cancel()
        await tenants[-1].complete(WARM_UP, speculation, 2)  # by its end, the cancelled requests have left
        return [responses[number] for number in range(num_measured)]


def _api_key(tenant: int) -> str:
    return f"pk-benchmark-{tenant}"


@asynccontextmanager
async def start_server(model: str, candidate: DrafterOption) -> AsyncIterator[Server]:
    """Start what the advisor's command for this candidate would, and warm it up."""
    log_progress(f"starting {model} with {candidate.name}")
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="paceline-advise-")))
        keys = folder / "keys.yaml"
        keys.touch(mode=0o600)
        keys.write_text("".join(f"{_api_key(tenant)}: tenant-{tenant}\n" for tenant in range(NUM_TENANTS)))
        spec = ClusterSpec(
            model=model,
            draft_model=candidate.model if candidate.method == "model" else None,
            drafter_checkpoint=NO_MODEL if candidate.method in {"ngram", "model"} else candidate.model,
            cache=OWN,
            settings=(
                f"cache.folder={json.dumps(str(folder / 'cache'))}",
                f"router.api_keys_file={json.dumps(str(keys))}",
                f"verifier.engine.kv_max_bytes={KV_BYTES}",
            ),
        )
        cluster = LocalCluster(spec)
        await asyncio.to_thread(cluster.prepare, log_progress)
        server = Server(await stack.enter_async_context(cluster), stack)
        await server.new_tenant().complete(WARM_UP, DEFAULT, 32)
        yield server
