"""A cluster as ``paceline up`` starts it, and the measurements that its cases share."""

import asyncio
import json
import tempfile
from argparse import Namespace
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import httpx
from paceline.common.config.draft import DraftConfig
from paceline.common.config.loading import load, read_config
from paceline.local.cache import OWN
from paceline.local.cluster import ClusterSpec, LocalCluster

from bench.lib.stats import alternating
from bench.speculation.pair import workload
from bench.speculation.pair.client import DEFAULT, PLAIN, Client
from bench.speculation.pair.pairs import Pair, log_pair, log_progress
from bench.speculation.pair.workload import WARM_UP, Prompt

SIDES = {"plain": PLAIN, "default": DEFAULT}
QUANTISED = ("int8", "w8a8", "int4")
_TIMEOUT_S = 600.0
_MAX_SHORT_TOKENS = 32


class Testbed:
    """One running cluster."""

    def __init__(
        self, cluster: LocalCluster, client: Client, arguments: Namespace, *, thinking: bool | None = None
    ) -> None:
        self.cluster = cluster
        self.client = client
        self.arguments = arguments
        self.prompts = workload.load(arguments.prompts, arguments.per_kind, thinking=thinking)
        self.one_per_kind = self.prompts[: len(self.prompts) // arguments.per_kind]
        self.few_prompts = self.one_per_kind[:1] if arguments.quick else self.one_per_kind[::2]  # for slow cases
        self.max_tokens: int = arguments.max_tokens
        self.short_tokens = min(_MAX_SHORT_TOKENS, self.max_tokens)

    def engine_config(self, service: str) -> Any:
        """Return the engine section of the configuration that a worker was started with."""
        return read_config(str(self.cluster.log_dir / f"{service}-0.yaml")).plain()["engine"]

    @property
    def draft_config(self) -> DraftConfig:
        return load(DraftConfig, str(self.cluster.log_dir / "draft-0.yaml"))

    async def pair(self, prompt: Prompt) -> Pair:
        """Measure plain and default decoding of one of ``prompts``."""
        turn = self.prompts.index(prompt)
        responses = {
            side: await self.client.complete(prompt, speculation, self.max_tokens, counters=True)
            for side, speculation in alternating(turn, SIDES.items())
        }
        pair = Pair(prompt, **responses)
        log_pair(f"{turn + 1}/{len(self.prompts)}", pair)
        return pair


@asynccontextmanager
async def start_cluster(spec: ClusterSpec) -> AsyncIterator[tuple[LocalCluster, Client]]:
    """Start a cluster whose disk cache is empty, so that earlier runs cannot help a prefill."""
    with tempfile.TemporaryDirectory(prefix="paceline-pair-") as folder:
        spec = replace(spec, cache=OWN, settings=(f"cache.folder={json.dumps(folder)}", *spec.settings))
        # Without keep-alive, no request can race with the server closing an idle connection.
        limits = httpx.Limits(max_keepalive_connections=0)
        cluster = LocalCluster(spec)
        await asyncio.to_thread(cluster.prepare, log_progress)
        async with (
            cluster,
            httpx.AsyncClient(base_url=cluster.http_url, timeout=_TIMEOUT_S, limits=limits, trust_env=False) as http,
        ):
            assert cluster.router is not None
            yield cluster, Client(http, cluster.router.model_id)


@asynccontextmanager
async def start_testbed(target: str, arguments: Namespace) -> AsyncIterator[Testbed]:
    """Start and warm up a cluster."""
    log_progress(f"starting the {target} cluster")
    spec = ClusterSpec(
        model=arguments.model,
        draft_model=arguments.draft_model,
        weights=target if target in QUANTISED else None,
        settings=tuple(arguments.set),
    )
    async with start_cluster(spec) as (cluster, client):
        bed = Testbed(cluster, client, arguments)
        for speculation in SIDES.values():
            await client.complete(WARM_UP, speculation, bed.short_tokens)
        yield bed
