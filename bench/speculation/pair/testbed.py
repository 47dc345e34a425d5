"""A cluster as ``paceline up`` starts it, and the measurements that its cases share."""

from __future__ import annotations

import asyncio
import json
import statistics
import tempfile
from argparse import Namespace
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import httpx
import yaml
from paceline.config.draft import DraftConfig
from paceline.config.loading import load
from paceline.local.cache import OWN
from paceline.local.cluster import ClusterSpec, LocalCluster

from bench.speculation.pair import workload
from bench.speculation.pair.client import DEFAULT, PLAIN, Client
from bench.speculation.pair.pairs import Pair, alternating, progress
from bench.speculation.pair.workload import WARM_UP, Prompt

SIDES = {"plain": PLAIN, "default": DEFAULT}
_TIMEOUT_S = 600.0
_CURVE_KS, _CURVE_ROUNDS, _CURVE_PASSES = (0, 1, 2, 3, 4, 5, 7, 11), 4, 2


class Testbed:
    """One running cluster. ``target`` is ``bf16``, ``int8`` or ``demo``."""

    def __init__(self, target: str, cluster: LocalCluster, client: Client, arguments: Namespace) -> None:
        self.target, self.cluster, self.client, self.arguments = target, cluster, client, arguments
        self.prompts = workload.load(arguments.prompts, arguments.per_kind)
        self.sample = self.prompts[: len(self.prompts) // arguments.per_kind]  # one of each kind
        self.small_sample = self.sample[::2]
        self.max_tokens: int = arguments.max_tokens
        self.short_tokens = min(32, self.max_tokens)
        self._pairs: dict[tuple[Prompt, float], Pair] = {}
        self._hits: dict[tuple[Prompt, float], list[bool]] = {}
        self._verify_costs: dict[int, float] = {}

    def engine(self, service: str) -> Any:
        """The engine section of the configuration a worker was started with."""
        return yaml.safe_load((self.cluster.log_dir / f"{service}-0.yaml").read_text())["engine"]

    @property
    def draft_config(self) -> DraftConfig:
        return load(DraftConfig, str(self.cluster.log_dir / "draft-0.yaml"))

    async def pair(self, prompt: Prompt, temperature: float = 0.0) -> Pair:
        """Plain and default decoding of a prompt, measured once."""
        key = prompt, temperature
        if key not in self._pairs:
            answers = {
                side: await self.client.answer(prompt, way, self.max_tokens, counters=True, temperature=temperature)
                for side, way in alternating(len(self._pairs), SIDES.items())
            }
            self._pairs[key] = Pair(prompt, **answers)
            progress(f"{self.prompts.index(prompt) + 1}/{len(self.prompts)} {self._pairs[key]}")
        return self._pairs[key]

    async def draft_hits(self, prompt: Prompt, temperature: float) -> list[bool]:
        """See ``Client.draft_hits``; measured once."""
        key = prompt, temperature
        if key not in self._hits:
            progress(f"draft agreement for the ceiling: {prompt.kind}")
            self._hits[key] = await self.client.draft_hits(prompt, self.max_tokens, temperature)
        return self._hits[key]

    async def verify_costs(self) -> dict[int, float]:
        """The router's verify wait in seconds by rows (draft tokens + 1), measured once."""
        if not self._verify_costs:
            progress("verify cost curve")
            drafter = "dspark" if self.target == "demo" else "model"
            seen: dict[int, list[float]] = {}
            for turn in range(_CURVE_PASSES):
                for k in alternating(turn, _CURVE_KS):
                    window = await self.client.steady_rounds(WARM_UP, k, _CURVE_ROUNDS, drafter)
                    # A late or shortened draft would mix steps of different sizes.
                    if window["rounds"] and window["verified_tokens"] == k * window["rounds"]:
                        seen.setdefault(k + 1, []).append(window["verify_wait_us"] / window["rounds"] / 1e6)
            self._verify_costs = {rows: statistics.fmean(seen[rows]) for rows in sorted(seen)}
        return self._verify_costs


@asynccontextmanager
async def started(target: str, arguments: Namespace) -> AsyncIterator[Testbed]:
    """A warmed-up cluster. Its disk cache starts empty, so that earlier runs cannot help a prefill."""
    progress(f"starting the {target} cluster")
    with tempfile.TemporaryDirectory(prefix="paceline-pair-") as folder:
        spec = ClusterSpec(cache=OWN, settings=(f"cache.folder={json.dumps(folder)}", *arguments.set))
        if target != "demo":
            weights = "int8" if target == "int8" else None
            spec = replace(spec, model=arguments.model, draft_model=arguments.draft_model, weights=weights)
        # Without keep-alive, no request can race with the server closing an idle connection.
        limits = httpx.Limits(max_keepalive_connections=0)
        cluster = LocalCluster(spec)
        await asyncio.to_thread(cluster.prepare, progress)
        async with (
            cluster,
            httpx.AsyncClient(base_url=cluster.http_url, timeout=_TIMEOUT_S, limits=limits, trust_env=False) as http,
        ):
            assert cluster.router is not None
            bed = Testbed(target, cluster, Client(http, cluster.router.model_id), arguments)
            for way in SIDES.values():
                await bed.client.answer(WARM_UP, way, bed.short_tokens)
            yield bed
