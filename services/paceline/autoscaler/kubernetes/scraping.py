"""Scrapes the ``/metrics`` endpoints of routers and workers directly, without a Prometheus server.

Counters are tracked per process, so that a process that joins, leaves or restarts causes no jump in the totals.
"""

import asyncio
import logging
import math
import re
import socket
import ssl
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

import httpx

from paceline.autoscaler.kubernetes.settings import AutoscalerConfig
from paceline.autoscaler.planning.observation import Activity, VerifierReport
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.types.facts import AheadOutcome
from paceline.common.types.workers import Side
from paceline.discovery.endpoint_slices import ready_hosts
from paceline.discovery.kube import Kube, KubeError
from paceline.telemetry import metrics
from paceline.telemetry.exposition import parse_samples

log = logging.getLogger(__name__)

TIMEOUT_S = 3.0
_SERVICE_NAME = re.compile(r"[a-z][a-z0-9-]*")
MAX_RESPONSE_BYTES = 16 << 20
MAX_REPORTED = 1e12  # bounds a verifier's step times and limits
ROUTER = "router"
Scrapes = Mapping[str, Mapping[str, str | None]]  # service -> address -> response body, or None if the scrape failed

_FIELDS = {  # sample name -> field of Activity
    metrics.REQUESTS.name: "arrived",
    metrics.WAITING.name: "queued",
    metrics.HELD.name: "waiting",
    f"{metrics.FIRST_TOKEN.name}_count": "started",
    f"{metrics.FIRST_TOKEN.name}_sum": "ttft_sum_s",
    f"{metrics.INTER_TOKEN.name}_sum": "itl_sum_s",
    f"{metrics.DURATION.name}_count": "finished",
    metrics.PROMPT_TOKENS.name: "prompt_tokens",
    metrics.COMMITTED_TOKENS.name: "output_tokens",
    f"{metrics.VERIFY_LENGTH.name}_count": "rounds",
    f"{metrics.VERIFY_LENGTH.name}_sum": "verified_tokens",
    metrics.DRAFT_POSITIONS.name: "evaluated_tokens",
    metrics.LATE_DRAFT_VERDICTS.name: "evaluated_tokens",  # routers stop verifying a drafter that has degraded
    f"{metrics.STEPS.name}_count": "steps",
    f"{metrics.STEPS.name}_sum": "step_s",
    metrics.STEP_ROWS.name: "step_tokens",
    f"{metrics.DRAFT_RUNS.name}_count": "draft_runs",
    f"{metrics.DRAFT_RUNS.name}_sum": "draft_s",
}
_VERIFIER_FIELDS = _FIELDS | {
    metrics.SESSIONS.name: "running",
    metrics.SESSIONS_LIMIT.name: "max_sessions",
    metrics.STEP_ROWS_LIMIT.name: "max_rows",
}
_STAGE_FIELDS = {  # by sample name and its label `stage`
    (metrics.OVERLOAD_REQUESTS.name, "offered"): "offered",
    (metrics.OVERLOAD_REQUESTS.name, "placed"): "placed",
    (metrics.OVERLOAD_TOKENS.name, "offered"): "offered_tokens",
    (metrics.OVERLOAD_TOKENS.name, "placed"): "placed_tokens",
}
_GAUGES = {"running", "kv_tokens", "waiting", "throttled"}
_CLIENT_ERRORS = {"invalid_argument", "not_found"}  # these requests are not load: more workers would not serve them


class _Page(NamedTuple):
    """The metrics of one process."""

    values: Mapping[str, float]  # by field of Activity
    step_ms: Mapping[int, float]  # by rows
    limits: Mapping[str, float]


class ActivityTracker:
    """Computes the activity between consecutive scrapes, for one ``model`` or, if that is empty, for all."""

    def __init__(self, model: str = "") -> None:
        self.report = VerifierReport()  # as of the last update
        self._model = model
        self._previous: dict[tuple[str, str], Mapping[str, float]] = {}  # by service and address
        self._previous_time: float | None = None
        self._num_running = 0.0

    def update(self, scrapes: Scrapes, now: float) -> Activity | None:
        """Return the activity since the last call. Processes that did not respond are assumed to be like their peers.

        Returns None on the first call, if no router responds, or if there are verifiers and none responds.
        """
        totals: defaultdict[str, float] = defaultdict(float)
        previous, self._previous = self._previous, {}
        complete = bool(scrapes[ROUTER])
        for service, texts in scrapes.items():
            pages = {(service, host): self._parse(service, text) for host, text in texts.items() if text is not None}
            if service == Side.VERIFIER.value:
                self.report = _mean_report(pages.values())
            current = {key: page.values for key, page in pages.items()}
            self._previous |= current
            deltas = [_counter_deltas(previous[key], values) for key, values in current.items() if key in previous]
            valid = [delta for delta in deltas if delta is not None]
            complete &= bool(valid) or not texts or service == Side.DRAFT.value
            for delta in valid:
                for name, value in delta.items():
                    totals[name] += value * (len(deltas) + len(texts) - len(current)) / len(valid)
            for name in _GAUGES if current else ():
                totals[name] += sum(values.get(name, 0.0) for values in current.values()) * len(texts) / len(current)
        since, self._previous_time = self._previous_time, now
        running_before, self._num_running = self._num_running, totals["running"]
        if since is None or not complete or not math.isfinite(running_before):
            return None
        # Routers without latency targets count a request only when it ends.
        totals["arrived"] = totals["offered"] or max(0.0, totals["arrived"] + self._num_running - running_before)
        return Activity(duration_s=now - since, **totals)

    def _parse(self, service: str, text: str) -> _Page:
        values: defaultdict[str, float] = defaultdict(float)
        step_ms = {}
        fields = _VERIFIER_FIELDS if service == Side.VERIFIER.value else _FIELDS
        for name, labels, value in parse_samples(text):
            if self._model not in {"", labels.get("model", self._model)} or labels.get("outcome") in _CLIENT_ERRORS:
                continue
            if labels.get("outcome") == "resource_exhausted":
                values["refused"] += value
            elif field := fields.get(name) or _STAGE_FIELDS.get((name, labels.get("stage", ""))):
                values[field] += value
                values["accepted_tokens"] += value if labels.get("verdict") == "accepted" else 0
            elif name == metrics.AHEAD_ROUNDS.name and labels.get("result") == AheadOutcome.HIT:
                values["ahead_hits"] += value
            elif name == metrics.KV_TOKENS.name:
                values["kv_capacity"] += value
                values["kv_tokens"] += value if labels.get("state") == "held" else 0
            elif name == metrics.STEP_COST.name and labels.get("rows", "").isdecimal():
                step_ms[int(labels["rows"])] = 1e3 * value
        queued = values.pop("queued", 0.0)
        if "waiting" not in values:  # routers up to 0.6.0 do not say how many they hold
            values["waiting"] = max(0.0, min(queued, values["offered"] - values["placed"]))
        values["throttled"] = queued - min(values["waiting"], queued)
        limits = {name: values.pop(name, 0.0) for name in ("max_rows", "max_sessions", "kv_capacity")}
        return _Page(values, step_ms, limits)


def _mean_report(pages: Collection[_Page]) -> VerifierReport:
    """Average the valid values. Verifiers up to 0.6.0 report only their KV cache."""

    def mean(values: Iterable[float]) -> float:
        return fmean([value for value in values if 0 < value < MAX_REPORTED] or [0.0])

    all_rows = sorted({rows for page in pages for rows in page.step_ms if 0 < rows < MAX_REPORTED})
    curve = ((rows, mean(page.step_ms.get(rows, 0.0) for page in pages)) for rows in all_rows)
    return VerifierReport(
        step_ms=tuple((rows, step_ms) for rows, step_ms in curve if step_ms),
        step_tokens=round(mean(page.limits["max_rows"] for page in pages)),
        max_sessions=round(mean(page.limits["max_sessions"] for page in pages)),
        kv_tokens=round(mean(page.limits["kv_capacity"] for page in pages)),
    )


def _counter_deltas(before: Mapping[str, float], after: Mapping[str, float]) -> dict[str, float] | None:
    """Return the growth of one process's counters, or None if one decreased, as after a restart."""
    deltas = {name: after.get(name, 0.0) - before.get(name, 0.0) for name in {*before, *after} - _GAUGES}
    return None if any(delta < 0 for delta in deltas.values()) else deltas


class Scraper:
    """Scrapes every address that each URL's host stands for. Raises OSError if ``router_ca_file`` is unreadable."""

    def __init__(self, config: AutoscalerConfig, token: str, kube: Kube | None = None) -> None:
        self._config = config
        self._kube = kube
        self._warn = RateLimitedLogger(log)
        self._headers = {"authorization": f"Bearer {token}"} if token else {}
        self._tls = self._load_tls_context()
        logging.getLogger("httpx").setLevel(logging.WARNING)  # it logs every request at INFO

    def _load_tls_context(self) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self._config.router_ca_file or None)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        return context

    async def scrape(self) -> Scrapes:
        config = self._config
        if config.router_ca_file:  # the certificate may have been renewed
            self._tls = await asyncio.to_thread(self._load_tls_context)
        urls = {ROUTER: config.router_metrics, "verifier": config.verifiers.metrics, "draft": config.drafts.metrics}
        async with self._new_client() as client:
            results = await asyncio.gather(*(self._scrape_service(client, httpx.URL(url)) for url in urls.values()))
        return {name: (texts or {}) if None not in results else {} for name, texts in zip(urls, results, strict=True)}

    async def scrape_each(self, base_urls: Sequence[str]) -> Mapping[str, str | None]:
        """Scrape local processes. They differ in their ports, so no DNS name stands for a pool."""
        urls = [httpx.URL(f"{base}/metrics") for base in base_urls]
        async with self._new_client() as client:
            pages = await asyncio.gather(*(self._fetch(client, url, url.host) for url in urls))
        return dict(zip(base_urls, pages, strict=True))

    def _new_client(self) -> httpx.AsyncClient:
        """A client's TLS context is fixed, so each scrape has its own client. Proxies and redirects are not used."""
        return httpx.AsyncClient(headers=self._headers, verify=self._tls, trust_env=False)

    async def _scrape_service(self, client: httpx.AsyncClient, url: httpx.URL) -> dict[str, str | None] | None:
        """Return None if DNS fails, which must not be mistaken for a pool without workers."""
        hosts = await self._pods_of_service(url.host)
        if hosts is None and (hosts := await self._resolve(url)) is None:
            return None
        texts = await asyncio.gather(*(self._fetch(client, url, host) for host in hosts))
        return dict(zip(hosts, texts, strict=True))

    async def _pods_of_service(self, name: str) -> list[str] | None:
        """Return None unless it names a Service in this namespace. A cluster's DNS hides new pods for up to 30 s."""
        if self._kube is not None and _SERVICE_NAME.fullmatch(name):
            try:
                return await ready_hosts(self._kube, name)
            except KubeError as error:
                self._warn("cannot list the EndpointSlices of %s, so using DNS: %s", name, error)
        return None

    async def _resolve(self, url: httpx.URL) -> list[str] | None:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                records = await asyncio.get_running_loop().getaddrinfo(url.host, url.port) if url.host else []
        except OSError as error:
            return [] if error.errno in {socket.EAI_NONAME, socket.EAI_NODATA} else None
        # Use one address family only, or a dual-stack pod would count twice.
        return sorted({str(address[0]) for family, *_, address in records if family == records[0][0]})

    async def _fetch(self, client: httpx.AsyncClient, url: httpx.URL, host: str) -> str | None:
        extensions = {"sni_hostname": self._config.router_name or url.host}
        url = url.copy_with(host=host)
        try:
            async with asyncio.timeout(TIMEOUT_S), client.stream("GET", url, extensions=extensions) as response:
                if not response.is_success:
                    raise httpx.HTTPError(f"HTTP status {response.status_code}")
                body = bytearray()
                async for chunk in response.aiter_bytes():
                    body += chunk
                    if len(body) > MAX_RESPONSE_BYTES:
                        raise httpx.HTTPError(f"the response exceeds {MAX_RESPONSE_BYTES} bytes")
                return body.decode(errors="replace")
        except (httpx.HTTPError, OSError) as error:
            self._warn("failed to scrape %s: %s", url, str(error) or type(error).__name__)
            return None
