"""What a cluster tells Prometheus, beside what its answers said."""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import httpx
import pytest
import yaml
from paceline.telemetry import metrics
from paceline_client import AsyncClient, Generation
from prometheus_client.parser import text_string_to_metric_families

from tests.e2e.answers import PROMPT, drafted_by, options_of
from tests.e2e.conftest import MAX_SESSIONS
from tests.e2e.hosting import Hosted, on_failure
from tests.promtool import checked, program
from tests.unit.telemetry.test_metrics import dashboard
from tests.waiting import PATIENCE_S, bounded, until

pytestmark = pytest.mark.e2e


def places(hosted: Hosted) -> dict[str, str]:
    """Where each service tells its metrics, host:port."""
    workers = {name.partition("-")[0]: info.admin for name, info in hosted.cluster.processes.items() if info.admin}
    return {"router": hosted.http.rpartition("/")[2], **workers}


async def text_of(place: str) -> str:
    async with httpx.AsyncClient(timeout=PATIENCE_S) as client:
        return (await client.get(f"http://{place}/metrics")).raise_for_status().text


def sums(text: str) -> Counter[str]:
    """Samples by name, and by name and label value; those of one name added up."""
    found: Counter[str] = Counter()
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            found[sample.name] += sample.value  # type: ignore[assignment]
            for value in sample.labels.values():
                found[f"{sample.name} {value}"] += sample.value  # type: ignore[assignment]
    return found


async def answered(hosted: Hosted, count: int) -> Sequence[Generation]:
    """Answers of 40 tokens, as many at once as there are places."""
    door = asyncio.Semaphore(MAX_SESSIONS)

    async def one(client: AsyncClient, number: int) -> Generation:
        async with door:
            drafter = drafted_by(("model", "ngram")[number % 2])
            return await client.generate(f"{PROMPT} {number}", **options_of("sampled", drafter, 40))

    async with AsyncClient(hosted.address) as client:
        return await asyncio.gather(*(one(client, number) for number in range(count)))


async def test_metrics_add_up_to_what_answers_said(fake_cluster: Hosted) -> None:
    async with on_failure(fake_cluster.tails):
        await fake_cluster.until_idle()
        before = sums(await text_of(places(fake_cluster)["router"]))
        answers = await answered(fake_cluster, 12)
        texts = {service: await text_of(place) for service, place in places(fake_cluster).items()}
    more = sums(texts["router"])
    more.subtract(before)
    told = [answer.speculation for answer in answers]
    committed, drafts = metrics.COMMITTED_TOKENS.name, metrics.DRAFT_TOKENS.name
    assert more[committed] == sum(answer.usage.completion_tokens for answer in answers) == 12 * 40
    assert more[metrics.PROMPT_TOKENS.name] == sum(answer.usage.prompt_tokens for answer in answers)
    assert more[f"{committed} corrected"] == sum(each.corrected_tokens for each in told)
    assert more[f"{committed} bonus"] == sum(each.bonus_tokens for each in told)
    assert more[f"{committed} target_only"] == sum(each.target_only_tokens for each in told)
    assert more[drafts] == sum(each.drafted_tokens for each in told)
    assert more[f"{drafts} accepted"] == sum(each.accepted_tokens for each in told) > 0
    assert more[f"{metrics.VERIFY_LENGTH.name}_count"] == sum(each.rounds for each in told)
    assert more[f"{metrics.VERIFY_LENGTH.name}_sum"] == sum(each.verified_tokens for each in told)
    assert more[metrics.VERIFY_ROUNDS.name] == sum(each.verify_rounds for each in told)
    assert more[f"{metrics.REQUESTS.name} length"] == more[f"{metrics.FIRST_TOKEN.name}_count"] == 12
    for service, text in texts.items():
        assert all(
            f"# TYPE {metric.name} " in text for metric in metrics.METRICS.values() if service in metric.services
        ), service
        checked("check", "metrics", stdin=text)


@asynccontextmanager
async def scraping(folder: Path, places: dict[str, str]) -> AsyncIterator[httpx.AsyncClient]:
    """A Prometheus that scrapes these places, and a client of it."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    jobs = [{"job_name": name, "static_configs": [{"targets": [place]}]} for name, place in places.items()]
    config = folder / "prometheus.yaml"
    config.write_text(yaml.safe_dump({"global": {"scrape_interval": "500ms"}, "scrape_configs": jobs}))
    command = (program("prometheus"), f"--config.file={config}", f"--storage.tsdb.path={folder}/data")
    with (folder / "log").open("wb") as log:
        process = await asyncio.create_subprocess_exec(*command, f"--web.listen-address={address}", stderr=log)
    try:
        async with httpx.AsyncClient(base_url=f"http://{address}", timeout=PATIENCE_S) as client:
            yield client
    finally:
        process.terminate()
        await bounded(process.wait())


async def test_every_panel_of_the_dashboard_has_data(fake_cluster: Hosted, tmp_path: Path) -> None:
    async with on_failure(fake_cluster.tails), scraping(tmp_path, places(fake_cluster)) as prometheus:

        async def rows(query: str) -> int:
            answer = await prometheus.get("/api/v1/query", params={"query": query})
            return len(answer.raise_for_status().json()["data"]["result"])

        async def scraped() -> bool:
            try:
                return await rows("up == 1") == 3
            except httpx.HTTPError:  # it is starting: not listening yet, then 503
                return False

        await until(scraped, "Prometheus to scrape everybody", (tmp_path / "log").read_text)
        empty = [query.replace("$__rate_interval", "5m") for query in dashboard()]

        async def all_have() -> bool:
            await answered(fake_cluster, 4)
            empty[:] = [query for query in empty if not await rows(query)]
            return not empty

        await until(all_have, "every query to have data", lambda: "\n".join(empty))
