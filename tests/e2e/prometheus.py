"""A real Prometheus that scrapes a test's services."""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from string import Template
from typing import Any

import httpx
import yaml

from bench.lib.ports import free_port
from tests.e2e.hosting import HostedCluster
from tests.support.installed import program
from tests.support.waiting import PATIENCE_S, bounded, until

INTERVAL = "500ms"


def metrics_addresses(hosted: HostedCluster) -> dict[str, str]:
    """Return the host:port at which each service exposes its metrics."""
    workers = {name.partition("-")[0]: info.admin for name, info in hosted.cluster.processes.items() if info.admin}
    return {"router": hosted.http.rpartition("/")[2], **workers}


class Prometheus:
    def __init__(self, client: httpx.AsyncClient) -> None:
        self._client = client

    async def series(self, query: str, **filters: str) -> list[dict[str, str]]:
        """Return the labels of a query's results. The dashboard's variables default to Grafana's `All`."""
        variables = {"__rate_interval": "5m", "namespace": ".*", "release": ".*", "model": ".*"} | filters
        response = await self._client.get("/api/v1/query", params={"query": Template(query).substitute(variables)})
        return [result["metric"] for result in response.raise_for_status().json()["data"]["result"]]

    async def firing(self, alert: str, label: str) -> set[str]:
        """Return the values of ``label`` for which an alert fires."""
        return {labels[label] for labels in await self.series(f'ALERTS{{alertname="{alert}", alertstate="firing"}}')}

    async def until_firing(self, alert: str, label: str, expected: set[str]) -> None:
        found: set[str] = set()

        async def matches() -> bool:
            nonlocal found
            found = await self.firing(alert, label)
            return found == expected

        await until(matches, f"{alert} to fire for {expected or 'nothing'}", lambda: f"it fires for {found}")


@asynccontextmanager
async def prometheus_server(
    folder: Path,
    addresses: Mapping[str, str],
    *,
    rules: Sequence[Mapping[str, Any]] = (),
    labels: Mapping[str, str] | None = None,
    token: str = "",
) -> AsyncIterator[Prometheus]:
    """Start a Prometheus, and wait until it has scraped every address. It adds ``labels`` to all series."""
    address = f"127.0.0.1:{free_port()}"
    jobs = [
        {"job_name": name, "bearer_token": token, "static_configs": [{"targets": [target], "labels": labels}]}
        for name, target in addresses.items()
    ]
    intervals = {"scrape_interval": INTERVAL, "evaluation_interval": INTERVAL}
    config = folder / "prometheus.yaml"
    config.write_text(yaml.safe_dump({"global": intervals, "scrape_configs": jobs, "rule_files": ["rules.yaml"]}))
    (folder / "rules.yaml").write_text(yaml.safe_dump({"groups": [{"name": "test", "rules": list(rules)}]}))
    command = (program("prometheus"), f"--config.file={config}", f"--storage.tsdb.path={folder}/data")
    with (folder / "log").open("wb") as log:
        process = await asyncio.create_subprocess_exec(*command, f"--web.listen-address={address}", stderr=log)
    try:
        async with httpx.AsyncClient(base_url=f"http://{address}", timeout=PATIENCE_S) as client:
            prometheus = Prometheus(client)

            async def scraped() -> bool:
                try:
                    return len(await prometheus.series("up == 1")) == len(addresses)
                except httpx.HTTPError:  # it is starting: not listening yet, then 503
                    return False

            await until(scraped, "Prometheus to scrape every service", (folder / "log").read_text)
            yield prometheus
    finally:
        process.terminate()
        await bounded(process.wait())
