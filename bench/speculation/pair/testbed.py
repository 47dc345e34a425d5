"""A cluster as ``paceline up`` starts it, and the measurements that its cases share."""

from __future__ import annotations

import asyncio
import json
import statistics
import tempfile
from argparse import Namespace
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import Any

import httpx
from paceline.config.draft import DraftConfig
from paceline.config.loading import load, read_config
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


@dataclass(frozen=True, slots=True)
class CostCurvePlan:
    """The samples of the verify cost curve."""

    ks: tuple[int, ...]
    num_rounds: int  # per K and pass
    num_passes: int


_FULL_CURVE = CostCurvePlan(ks=(0, 1, 2, 3, 4, 5, 7, 11), num_rounds=4, num_passes=2)
_QUICK_CURVE = CostCurvePlan(ks=(0, 5, 7), num_rounds=2, num_passes=1)  # 5 and 7 reach the ceiling's minimum row counts


class Testbed:
    """One running cluster. ``target`` is its name, such as ``bf16``, ``int8`` or ``demo``."""

    def __init__(
        self, target: str, cluster: LocalCluster, client: Client, arguments: Namespace, *, thinking: bool | None = None
    ) -> None:
        self.target = target
        self.cluster = cluster
        self.client = client
        self.arguments = arguments
        self.prompts = workload.load(arguments.prompts, arguments.per_kind, thinking=thinking)
        self.one_per_kind = self.prompts[: len(self.prompts) // arguments.per_kind]
        self.few_prompts = self.one_per_kind[:1] if arguments.quick else self.one_per_kind[::2]  # for slow cases
        self.max_tokens: int = arguments.max_tokens
        self.short_tokens = min(_MAX_SHORT_TOKENS, self.max_tokens)
        self._pairs: dict[tuple[Prompt, float], Pair] = {}
        self._hits: dict[tuple[Prompt, float], list[bool]] = {}
        self._verify_costs: dict[int, float] = {}

    def engine_config(self, service: str) -> Any:
        """Return the engine section of the configuration that a worker was started with."""
        return read_config(str(self.cluster.log_dir / f"{service}-0.yaml")).plain()["engine"]

    @property
    def draft_config(self) -> DraftConfig:
        return load(DraftConfig, str(self.cluster.log_dir / "draft-0.yaml"))

    async def pair(self, prompt: Prompt, temperature: float = 0.0) -> Pair:
        """Measure plain and default decoding of a prompt. The result is cached."""
        key = prompt, temperature
        if key not in self._pairs:
            responses = {
                side: await self.client.complete(
                    prompt, speculation, self.max_tokens, counters=True, temperature=temperature
                )
                for side, speculation in alternating(len(self._pairs), SIDES.items())
            }
            self._pairs[key] = Pair(prompt, **responses)
            log_pair(f"{self.prompts.index(prompt) + 1}/{len(self.prompts)}", self._pairs[key])
        return self._pairs[key]

    async def draft_hits(self, prompt: Prompt, temperature: float) -> list[bool]:
        """Return the cached result of ``Client.draft_hits``."""
        key = prompt, temperature
        if key not in self._hits:
            log_progress(f"draft agreement for the ceiling: {prompt.kind}")
            self._hits[key] = await self.client.draft_hits(prompt, self.max_tokens, temperature)
        return self._hits[key]

    async def verify_costs(self) -> dict[int, float]:
        """Measure the router's verify wait in seconds by number of rows (draft tokens + 1). The result is cached."""
        if not self._verify_costs:
            plan = _QUICK_CURVE if self.arguments.quick else _FULL_CURVE
            drafter = "dspark" if self.target == "demo" else "model"
            waits_s: dict[int, list[float]] = {}
            for turn in range(plan.num_passes):
                log_progress(f"verify cost curve, pass {turn + 1} of {plan.num_passes}")
                for k in alternating(turn, plan.ks):
                    window = await self.client.steady_rounds(WARM_UP, k, plan.num_rounds, drafter)
                    # A late or shortened draft would mix steps of different sizes.
                    if window["rounds"] and window["verified_tokens"] == k * window["rounds"]:
                        waits_s.setdefault(k + 1, []).append(window["verify_wait_us"] / window["rounds"] / 1e6)
            self._verify_costs = {rows: statistics.fmean(waits_s[rows]) for rows in sorted(waits_s)}
        return self._verify_costs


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
    spec = ClusterSpec(settings=tuple(arguments.set))
    if target != "demo":
        weights = target if target in QUANTISED else None
        spec = replace(spec, model=arguments.model, draft_model=arguments.draft_model, weights=weights)
    async with start_cluster(spec) as (cluster, client):
        bed = Testbed(target, cluster, client, arguments)
        for speculation in SIDES.values():
            await client.complete(WARM_UP, speculation, bed.short_tokens)
        yield bed
