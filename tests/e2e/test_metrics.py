"""A cluster's Prometheus metrics agree with its responses, and fill the dashboard."""

import asyncio
import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import httpx
import pytest
from paceline.telemetry import metrics
from paceline_client import AsyncClient, Generation, Speculation
from prometheus_client.parser import text_string_to_metric_families

from tests.e2e.conftest import FALLING_BACK, MAX_SESSIONS
from tests.e2e.hosting import HostedCluster, logs_on_failure
from tests.e2e.prometheus import metrics_addresses, prometheus_server
from tests.e2e.responses import PROMPT, fixed_length_options, fixed_speculation
from tests.support.promtool import run_promtool
from tests.support.waiting import PATIENCE_S, until
from tests.unit.telemetry.test_metrics import dashboard

pytestmark = pytest.mark.e2e


async def scrape(address: str) -> str:
    async with httpx.AsyncClient(timeout=PATIENCE_S) as client:
        return (await client.get(f"http://{address}/metrics")).raise_for_status().text


def sum_samples(text: str) -> Counter[str]:
    """Sum the samples by metric name, and by metric name and label value."""
    totals: Counter[str] = Counter()
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            totals[sample.name] += sample.value  # type: ignore[assignment]
            for value in sample.labels.values():
                totals[f"{sample.name} {value}"] += sample.value  # type: ignore[assignment]
    return totals


async def generate_many(hosted: HostedCluster, count: int) -> Sequence[Generation]:
    """Generate ``count`` responses of 40 tokens, using all concurrency slots."""
    slots = asyncio.Semaphore(MAX_SESSIONS)

    async def generate(client: AsyncClient, number: int) -> Generation:
        async with slots:
            drafter = fixed_speculation(("model", "ngram")[number % 2])
            return await client.generate(f"{PROMPT} {number}", **fixed_length_options("sampled", drafter, 40))

    async with AsyncClient(hosted.address) as client:
        return await asyncio.gather(*(generate(client, number) for number in range(count)))


async def test_metrics_match_the_totals_of_the_responses(fake_cluster: HostedCluster) -> None:
    async with logs_on_failure(fake_cluster.log_tails):
        await fake_cluster.until_idle()
        before = sum_samples(await scrape(metrics_addresses(fake_cluster)["router"]))
        responses = await generate_many(fake_cluster, 12)
        texts = {service: await scrape(address) for service, address in metrics_addresses(fake_cluster).items()}
    delta = sum_samples(texts["router"])
    delta.subtract(before)
    speculation_stats = [response.speculation for response in responses]
    committed, drafts = metrics.COMMITTED_TOKENS.name, metrics.DRAFT_TOKENS.name
    assert delta[committed] == sum(response.usage.completion_tokens for response in responses) == 12 * 40
    assert delta[metrics.PROMPT_TOKENS.name] == sum(response.usage.prompt_tokens for response in responses)
    assert delta[f"{committed} corrected"] == sum(stats.corrected_tokens for stats in speculation_stats)
    assert delta[f"{committed} bonus"] == sum(stats.bonus_tokens for stats in speculation_stats)
    assert delta[f"{committed} target_only"] == sum(stats.target_only_tokens for stats in speculation_stats)
    assert delta[drafts] == sum(stats.drafted_tokens for stats in speculation_stats)
    assert delta[f"{drafts} accepted"] == sum(stats.accepted_tokens for stats in speculation_stats) > 0
    assert delta[f"{metrics.VERIFY_LENGTH.name}_count"] == sum(stats.rounds for stats in speculation_stats)
    assert delta[f"{metrics.VERIFY_LENGTH.name}_sum"] == sum(stats.verified_tokens for stats in speculation_stats)
    assert delta[metrics.VERIFY_ROUNDS.name] == sum(stats.verify_rounds for stats in speculation_stats)
    assert delta[f"{metrics.REQUESTS.name} length"] == delta[f"{metrics.FIRST_TOKEN.name}_count"] == 12
    for service, text in texts.items():
        assert all(
            f"# TYPE {metric.name} " in text for metric in metrics.METRICS.values() if service in metric.services
        ), service
        run_promtool("check", "metrics", stdin=text)


async def test_every_panel_of_the_dashboard_has_data(lockstep_cluster: HostedCluster, tmp_path: Path) -> None:
    async with (
        logs_on_failure(lockstep_cluster.log_tails),
        prometheus_server(tmp_path, metrics_addresses(lockstep_cluster)) as prometheus,
    ):
        # This cluster has no autoscaler, Redis or latency target. test_alerts.py covers their panels.
        empty = [query for query in dashboard() if not re.search(r"paceline_(autoscaler|redis|overload)_", query)]

        async def all_have_data() -> bool:
            await generate_many(lockstep_cluster, 4)
            async with AsyncClient(lockstep_cluster.address) as client:
                await client.generate(PROMPT, model=FALLING_BACK, max_tokens=1)
                # Calibration is tracked in auto mode only.
                options = fixed_length_options("sampled", Speculation("auto", 4, "model"), 100)
                await asyncio.gather(*(client.generate(f"{PROMPT} {number}", **options) for number in range(4)))
            async with httpx.AsyncClient(base_url=lockstep_cluster.http, timeout=PATIENCE_S) as http:
                warned = {"input": PROMPT, "max_output_tokens": 1, "tools": [{"type": "web_search"}]}
                (await http.post("/v1/responses", json=warned)).raise_for_status()
            empty[:] = [query for query in empty if not await prometheus.series(query)]
            return not empty

        await until(all_have_data, "every query to have data", lambda: "\n".join(empty))
