"""Faults in real processes raise the shipped alerts in a real Prometheus, and repairs clear them.

The rules' durations are cut to seconds. tests/unit/telemetry/alerts_fire.yaml tests the real ones on written series.
"""

import asyncio
import json
import re
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from paceline.common.redis_client.local_server import STATE_OPTIONS
from paceline.local.cluster import ClusterSpec
from paceline_client import AsyncClient

from bench.lib.ports import free_port
from tests.e2e.hosting import PATIENT, hosted_cluster
from tests.e2e.prometheus import Prometheus, metrics_addresses, prometheus_server
from tests.e2e.responses import PROMPT, fixed_speculation
from tests.support.kube_api import KubeApi, kube_api
from tests.support.redis_deployments import Fault, Node, free_endpoints, nodes_at
from tests.support.waiting import FOREVER_S, bounded, until
from tests.unit.telemetry.test_metrics import alerts, dashboard

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]

MODEL = "fake:eos=0"
KEY = "a-key-for-requests-and-metrics"
SCRAPE_LABELS = {"namespace": "prod", "app_kubernetes_io_instance": "chat"}
REDIS_USES = {
    *("affinity", "budgets", "cache", "carry-over", "continuations", "guardrails"),
    *("rate limits", "receipts", "registry", "routes"),
}


@dataclass
class Fleet:
    client: AsyncClient
    redis_nodes: tuple[Node, Node]  # the cache's and the state's
    kube: KubeApi
    autoscaler: asyncio.subprocess.Process
    prometheus: Prometheus


def quick_rules() -> list[dict[str, Any]]:
    """Return the shipped rules with short durations, and a copy of the acceptance alert that exempts no drafter."""
    rules = [rule | {"expr": re.sub(r"\[\d+m\]", "[3s]", rule["expr"]), "for": "1s"} for rule in alerts()]
    rejected = next(rule for rule in rules if rule["alert"] == "PacelineDraftsRejected")
    without_exemption = re.sub(r'drafter!~"[^"]*"', 'drafter!=""', rejected["expr"])
    return [*rules, rejected | {"alert": "AnyDraftsRejected", "expr": without_exemption}]


def spec_with_every_use_of_redis(folder: Path, url: str, state_url: str) -> ClusterSpec:
    files = {
        "api_keys": {KEY: {"tenant": "acme", "admin": True, "tokens_per_day": 10**9, "requests_per_minute": 10**6}},
        "routes": {"version": "1", "routes": {"assistant": {"model": MODEL}}},
        "guardrails": {"version": "1"},
    }
    for name, content in files.items():
        (folder / name).touch(0o600)
        (folder / name).write_text(json.dumps(content))
    (folder / "token").touch(0o600)
    (folder / "token").write_text(KEY)
    settings = (
        *PATIENT,
        *(f"router.{name}_file={folder / name}" for name in files),
        *(f"router.{name}_state_folder={folder / name}-state" for name in ("budget", "routes", "guardrails")),
        f"router.state_redis={state_url}",
        "router.target_ttft_ms=60000",
        f"router.affinity_redis={url}",
        f"verifier.cache.redis={url}",
        f"verifier.registry.redis={url}",
        f"draft.continuation.redis={url}",
        *(f"{worker}.admin_port=0" for worker in ("verifier", "draft")),
        *(f"{worker}.metrics_token_file={folder}/token" for worker in ("verifier", "draft")),
    )
    return ClusterSpec(model=MODEL, draft_model="fake:quality=0,eos=0", settings=settings)


@asynccontextmanager
async def autoscaler_process(
    folder: Path, addresses: Mapping[str, str], port: int
) -> AsyncIterator[asyncio.subprocess.Process]:
    config = {
        "port": port,
        "metrics_token_file": f"{folder}/token",
        "router_metrics": f"http://{addresses['router']}/metrics",
        "verifiers": {"deployment": "verifiers", "metrics": f"http://{addresses['verifier']}/metrics"},
        "goals": {"interval_s": 0.5, "verifiers": {"min": 1, "max": 1, "start_s": FOREVER_S}},
    }
    (path := folder / "autoscaler.yaml").write_text(json.dumps(config))
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", "paceline.autoscaler", "--config", path)
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await bounded(process.wait())


def resize(kube: KubeApi, replicas: int) -> None:
    kube.put("deployments", {"metadata": {"name": "verifiers"}, "spec": {"replicas": replicas}})


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fleet(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Fleet]:
    folder, port = tmp_path_factory.mktemp("alerts"), free_port()
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        (redis,) = await enter(nodes_at(free_endpoints(1)))
        (state,) = await enter(nodes_at(free_endpoints(1), *STATE_OPTIONS))
        spec = spec_with_every_use_of_redis(folder, redis.server.url, state.server.url)
        hosted = stack.enter_context(hosted_cluster(spec))
        addresses = metrics_addresses(hosted) | {"autoscaler": f"127.0.0.1:{port}"}
        kube = await enter(kube_api(folder))
        resize(kube, 1)
        autoscaler = await enter(autoscaler_process(folder, addresses, port))
        server = prometheus_server(folder, addresses, rules=quick_rules(), labels=SCRAPE_LABELS, token=KEY)
        client = await enter(AsyncClient(hosted.address, api_key=KEY))
        await client.generate(PROMPT * 8, max_tokens=80)  # some clients connect to Redis only when they need it
        yield Fleet(client, (redis, state), kube, autoscaler, await enter(server))


async def test_a_redis_outage_alerts_for_every_use_without_any_traffic(fleet: Fleet) -> None:
    await fleet.prometheus.until_firing("PacelineRedisUnavailable", "use", set())
    for node in fleet.redis_nodes:
        await node.fail(Fault.KILLED)
    await fleet.prometheus.until_firing("PacelineRedisUnavailable", "use", REDIS_USES)
    assert (await fleet.client.generate(PROMPT, max_tokens=4)).tokens
    for node in fleet.redis_nodes:
        await node.revive()
    await fleet.prometheus.until_firing("PacelineRedisUnavailable", "use", set())


async def test_rejected_drafts_alert_for_a_model_but_not_for_lookups(fleet: Fleet) -> None:
    seeds = count()

    async def all_are_rejected() -> bool:
        for drafter in ("model", "ngram", "continuation", "auto"):
            speculation = fixed_speculation(drafter)
            await fleet.client.generate(PROMPT, max_tokens=16, temperature=2, seed=next(seeds), speculation=speculation)
        poor = await fleet.prometheus.firing("AnyDraftsRejected", "drafter")
        alerting = await fleet.prometheus.firing("PacelineDraftsRejected", "drafter")
        assert not alerting & {"ngram", "continuation"}
        return poor >= {"ngram", "continuation"} and "model" in alerting

    await until(all_are_rejected, "every drafter's acceptance to be low")


async def test_the_dashboard_filters_by_namespace_release_and_model(fleet: Fleet) -> None:
    series = fleet.prometheus.series
    wanted = [query for query in dashboard() if re.search(r"paceline_(autoscaler|redis|overload|committed)_", query)]

    async def all_have_data() -> bool:
        return all([await series(query, namespace="prod", release="chat", model=MODEL) for query in wanted])

    await until(all_have_data, "the panels of throughput, scaling and Redis to have data")
    for query in dashboard():
        assert not await series(query, namespace="staging")
        assert not await series(query, release="other")
        assert "$model" not in query or not await series(query, model="other")


async def test_each_way_in_which_scaling_stops_has_an_alert(fleet: Fleet) -> None:
    until_firing = fleet.prometheus.until_firing
    await until(lambda: fleet.prometheus.series("paceline_autoscaler_ready_replicas == 1"), "a leader")
    resize(fleet.kube, 3)  # nothing starts the other two
    await until_firing("PacelineScalingStuck", "deployment", {"verifiers"})
    resize(fleet.kube, 1)
    await until_firing("PacelineScalingStuck", "deployment", set())

    fleet.kube.denied.add("deployments")
    await until_firing("PacelineAutoscalerBlocked", "reason", {"api_error"})
    fleet.kube.denied.clear()
    await until_firing("PacelineAutoscalerBlocked", "reason", set())

    await until_firing("PacelineNoAutoscaler", "namespace", set())
    fleet.autoscaler.kill()
    await until_firing("PacelineNoAutoscaler", "namespace", {"prod"})
