"""What routers and workers have done since the last look, from their own ``/metrics``: no Prometheus stands between.

Counters are followed for each process, so that one that comes, goes or starts again makes no jump in the sum.
"""

from __future__ import annotations

import asyncio
import logging
import math
import socket
import ssl
from collections import defaultdict
from collections.abc import Mapping

import aiohttp
from yarl import URL

from paceline.runtime.rate_limited_log import RateLimitedLogger
from paceline.scaling.autoscaler.settings import AutoscalerConfig
from paceline.scaling.planning.signals import Activity
from paceline.telemetry import metrics
from paceline.telemetry.exposition import samples
from paceline.types.workers import Side

log = logging.getLogger(__name__)

TIMEOUT_S = 3.0
ROUTER = "router"
Pages = Mapping[str, Mapping[str, str | None]]
"""By service and address; None of one that didn't answer."""

_COUNTERS = {
    f"{metrics.FIRST_TOKEN.name}_count": "started",
    f"{metrics.FIRST_TOKEN.name}_sum": "first_token_s",
    f"{metrics.INTER_TOKEN.name}_sum": "between_tokens_s",
    f"{metrics.DURATION.name}_count": "ended",
    metrics.PROMPT_TOKENS.name: "prompt_tokens",
    metrics.COMMITTED_TOKENS.name: "tokens",
    f"{metrics.VERIFY_LENGTH.name}_count": "rounds",
    f"{metrics.VERIFY_LENGTH.name}_sum": "verified",
    metrics.JUDGED_POSITIONS.name: "judged",
    f"{metrics.STEPS.name}_count": "steps",
    f"{metrics.STEPS.name}_sum": "step_s",
    metrics.STEP_ROWS.name: "rows",
    f"{metrics.DRAFT_RUNS.name}_count": "draft_runs",
    f"{metrics.DRAFT_RUNS.name}_sum": "draft_s",
}
_GAUGES = {"running", "waiting"}
_NO_LOAD = {"invalid_argument", "not_found"}  # outcomes that no worker would have changed


class Intervals:
    """Turns pages into what happened between them. Args: model: whose series count; empty for all."""

    def __init__(self, model: str = "") -> None:
        self._model = model
        self._before: dict[tuple[str, str], Mapping[str, float]] = {}
        self._at: float | None = None
        self._held = 0.0  # requests that ran or waited

    def since_last(self, pages: Pages, now: float) -> Activity | None:
        """None at first, and while no router answers, or no verifier of those there are. Where only some of a service
        do, the others are taken to be like them."""
        total: defaultdict[str, float] = defaultdict(float)
        before, self._before, complete = self._before, {}, bool(pages[ROUTER])
        for service, texts in pages.items():
            read = {(service, at): self._read(service, text) for at, text in texts.items() if text is not None}
            self._before |= read
            grown = [_grown(before[key], counts) for key, counts in read.items() if key in before]
            known = [each for each in grown if each is not None]
            complete &= bool(known) or not texts or service == Side.DRAFT.value
            for each in known:
                for name, value in each.items():
                    total[name] += value * (len(grown) + len(texts) - len(read)) / len(known)
            for name in _GAUGES if read else ():
                total[name] += sum(counts.get(name, 0.0) for counts in read.values()) * len(texts) / len(read)
        since, held = self._at, self._held
        self._at, self._held = now, total["running"] + total["waiting"]
        if since is None or not complete or not math.isfinite(held):
            return None
        total["arrived"] = max(0.0, total["arrived"] + self._held - held)  # routers count a request when it is over
        return Activity(seconds=now - since, **total)

    def _read(self, service: str, text: str) -> Mapping[str, float]:
        counts: defaultdict[str, float] = defaultdict(float)
        names = _COUNTERS | {metrics.REQUESTS.name: "arrived", metrics.WAITING.name: "waiting"}
        names |= {metrics.SESSIONS.name: "running"} if service == Side.VERIFIER.value else {}
        for name, labels, value in samples(text):
            ours = self._model in {"", labels.get("model", self._model)} and labels.get("outcome") not in _NO_LOAD
            if name in names and ours:
                counts[names[name]] += value
                counts["accepted"] += value if labels.get("verdict") == "accepted" else 0
        return counts


def _grown(before: Mapping[str, float], now: Mapping[str, float]) -> dict[str, float] | None:
    """By how much a process's counters grew. None if one fell: it has started again, or was wrong."""
    grown = {name: now.get(name, 0.0) - before.get(name, 0.0) for name in {*before, *now} - _GAUGES}
    return None if any(each < 0 for each in grown.values()) else grown


class Scraper:
    """Asks every address that a URL's name has. Raises OSError for a ``router_ca_file`` that can't be read."""

    def __init__(self, config: AutoscalerConfig, token: str, web: aiohttp.ClientSession) -> None:
        self._config, self._web, self._complain = config, web, RateLimitedLogger(log)
        self._headers = {"authorization": f"Bearer {token}"} if token else {}
        self._tls = self._trusted()

    def _trusted(self) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self._config.router_ca_file or None)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        return context

    async def pages(self) -> Pages:
        """As they are now."""
        config = self._config
        if config.router_ca_file:  # it may have been renewed
            self._tls = await asyncio.to_thread(self._trusted)
        urls = {ROUTER: config.router_metrics, "verifier": config.verifiers.metrics, "draft": config.drafts.metrics}
        found = await asyncio.gather(*(self._all_of(URL(url)) for url in urls.values()))
        return {name: (each or {}) if None not in found else {} for name, each in zip(urls, found, strict=True)}

    async def _all_of(self, url: URL) -> dict[str, str | None] | None:
        """None if DNS doesn't answer: that is not a pool without workers."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                found = await asyncio.get_running_loop().getaddrinfo(url.host, url.port) if url.host else []
        except OSError as error:
            return {} if error.errno in {socket.EAI_NONAME, socket.EAI_NODATA} else None
        hosts = sorted({str(each[4][0]) for each in found if each[0] == found[0][0]})  # of one family
        return dict(zip(hosts, await asyncio.gather(*(self._one(url, host) for host in hosts)), strict=True))

    async def _one(self, url: URL, host: str) -> str | None:
        name = self._config.router_name or url.host
        try:
            async with (
                asyncio.timeout(TIMEOUT_S),
                self._web.get(
                    url.with_host(host), headers=self._headers, ssl=self._tls, server_hostname=name
                ) as answer,
            ):
                answer.raise_for_status()
                return await answer.text(errors="replace")
        except (aiohttp.ClientError, OSError) as error:
            self._complain("no metrics of %s: %s", url.with_host(host), str(error) or "no answer in time")
            return None
