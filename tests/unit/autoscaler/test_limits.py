"""The autoscaler names what keeps it from following the load, and says how many workers the load needs."""

import re
from datetime import datetime

import pytest
from paceline.autoscaler.kubernetes.endpoint import serving
from paceline.autoscaler.kubernetes.settings import AutoscalerConfig
from paceline.common.config.router import RouterConfig
from paceline.router.serve.neighbours import neighbour_status
from paceline.telemetry import metrics
from paceline.telemetry.exposition import parse_samples

from tests.unit.autoscaler.test_autoscaler import FakeCluster, cluster  # noqa: F401  # a fixture

# ruff: noqa: F811


def needed(cluster: FakeCluster) -> dict[str, float]:
    samples = parse_samples(cluster.scaler.render_metrics())
    return {labels["deployment"]: value for name, labels, value in samples if name == metrics.NEEDED_REPLICAS.name}


def summary(cluster: FakeCluster) -> str:
    line = str(cluster.scaler.status()["summary"])
    assert len(line) < 150
    return line


def events(cluster: FakeCluster) -> list[tuple[str, str]]:
    return [(event["reason"], event["type"]) for event in cluster.api.objects["events"].values()]


@pytest.mark.parametrize("settings", [{}, {"policy": "threshold"}, {"mode": "export"}, {"drafts_pool": ""}])
async def test_a_full_verifier_pool_is_a_limit_until_the_load_falls(cluster: FakeCluster, settings) -> None:
    cluster.restart_autoscaler(verifiers={"max": 3}, **settings)
    cluster.rate, cluster.extra = 20, "paceline_overload_queue_held_requests 400\n"
    assert (await cluster.run(40), cluster.size()) == (["no_metrics", "limit"], 3)
    assert needed(cluster)["verifier"] > 3
    assert re.search(rf"\(limit\): the load needs {needed(cluster)['verifier']:.0f} verifiers.* is 3", summary(cluster))
    assert "inf" not in str(cluster.decisions[-1][1])
    assert events(cluster)[-1] == ("Limit", "Warning")
    cluster.rate, cluster.extra = 1, ""
    assert (await cluster.run(60))[-1] != "limit"


async def test_the_needed_workers_are_those_that_a_higher_limit_gives(cluster: FakeCluster) -> None:
    drafts = {"max": 8, "gpus": 0.25}
    cluster.restart_autoscaler(verifiers={"max": 3}, drafts=drafts)
    cluster.rate = 20
    await cluster.run(60)
    verifiers = needed(cluster)["verifier"]
    cluster.restart_autoscaler(drafts=drafts)
    await cluster.run(60)
    assert cluster.size() == verifiers == needed(cluster)["verifier"]


@pytest.mark.parametrize("drafts_pool", ["draft", ""])
async def test_too_few_draft_workers_are_a_limit(cluster: FakeCluster, drafts_pool: str) -> None:
    cluster.scale("verifier", 64)
    cluster.restart_autoscaler(drafts_pool=drafts_pool, itl_ms=20)
    cluster.rate = 50
    assert (await cluster.run(30))[-1] == "limit"
    assert re.search(r"needs \d+ draft workers, but the maximum is 1$", summary(cluster))
    assert needed(cluster).get("draft", 2) > 1


async def test_a_full_pool_that_meets_the_targets_is_no_limit(cluster: FakeCluster) -> None:
    cluster.restart_autoscaler(verifiers={"max": 3})
    assert await cluster.run(30) == ["no_metrics", "steady"]
    assert needed(cluster) == {"verifier": 3, "draft": 1}
    cluster.silent = True
    await cluster.run(10)
    assert not needed(cluster)


async def test_the_budget_says_what_it_withholds(cluster: FakeCluster) -> None:
    cluster.restart_autoscaler(gpu_hours_per_day=24 * 3.25)
    cluster.rate = 20
    assert (await cluster.run(30))[-1] == "budget"
    assert needed(cluster)["verifier"] > cluster.size()
    assert summary(cluster).startswith("keeping 3 verifiers and 1 draft worker (budget): ")
    assert f"needs {needed(cluster)['verifier']:.0f} verifiers" in summary(cluster)


async def test_a_reserve_says_when_it_ends_and_is_no_limit(cluster: FakeCluster) -> None:
    cluster.scale("verifier", 1)
    cluster.restart_autoscaler(burst_quantile=0.85, burst_window_s=300, scale_down_window_s=30, verifiers={"max": 3})
    for cluster.rate, seconds in ((1, 30), (30, 40), (0, 80)):
        reasons = await cluster.run(seconds)
    assert (reasons[-1], needed(cluster)["verifier"]) == ("reserve", 1)
    hold_s = cluster.decisions[-1][1].hold_s
    assert (
        f"keeping 3 verifiers and 1 draft worker until {datetime.fromtimestamp(cluster.now + hold_s).astimezone():%X}"
        in summary(cluster)
    )
    assert events(cluster)[-1] == ("Reserve", "Normal")
    await cluster.run(hold_s - 60)
    assert cluster.size() == 3
    await cluster.run(70)
    assert cluster.size() == 1


async def test_waiting_requests_are_a_limit_although_no_more_arrive(cluster: FakeCluster) -> None:
    cluster.restart_autoscaler(burst_quantile=0.85, verifiers={"max": 3, "start_s": 10})
    await cluster.run(30)
    cluster.rate, cluster.extra = 30, "paceline_overload_queue_held_requests 300\n"
    await cluster.run(20)
    cluster.rate = 0
    assert await cluster.run(20) == ["limit"]


async def test_inherited_workers_are_a_reserve(cluster: FakeCluster) -> None:
    cluster.restart_autoscaler(burst_quantile=0.85)
    cluster.rate = 0
    assert (await cluster.run(20))[-1] == "reserve"
    assert cluster.decisions[-1][1].hold_s > 800


@pytest.mark.parametrize("silent", [False, True])
async def test_missing_metrics_are_announced_only_after_a_second_reading(cluster: FakeCluster, silent: bool) -> None:
    cluster.restart_autoscaler()
    cluster.silent, earlier = silent, events(cluster)
    await cluster.run(10)
    assert (events(cluster), cluster.scaler.status()) == (earlier, {})
    await cluster.run(10)
    assert ("metrics are missing" in summary(cluster)) == silent


async def test_a_router_reads_the_decision_with_its_metrics_token(cluster: FakeCluster) -> None:
    async with serving(AutoscalerConfig(port=0), cluster.scaler, "token") as address:
        router = RouterConfig(autoscaler_url=f"http://{address}")
        assert (await neighbour_status(router, "token"))["autoscaler"] == cluster.scaler.status()
        assert "HTTP status 401" in (await neighbour_status(router, "other"))["autoscaler"]["problem"]
    assert "no answer" in (await neighbour_status(router, "token"))["autoscaler"]["problem"]
