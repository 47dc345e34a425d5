"""Checks that nothing stays queued or reserved once all clients have left."""

import asyncio
import json
import re
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Any

import httpx
from prometheus_client.parser import text_string_to_metric_families

from tests.acceptance.overload.calls import PROMPT, REQUEST_ID_PREFIX
from tests.acceptance.overload.service import ADMIN_KEY, API_KEY, PRIMARY, TOKEN_BUDGET, Service, bearer, write_private
from tests.acceptance.soak.findings import check_none
from tests.support.http_clients import plain_http_client

SETTLE_S = 60.0  # gauges are refreshed periodically, and a killed router's reservations lapse after 10 s
POLL_S = 0.5
_GAUGES = {
    "paceline_requests_running",
    "paceline_requests_waiting",
    "paceline_link_sessions",
    "paceline_sessions",
    "paceline_rounds_waiting",
    "paceline_kv_tokens",
    "paceline_draft_kv_tokens",
}
_OVERSIZED = {"n": 128, "max_tokens": 16_000}  # more than TOKEN_BUDGET
_BALANCE = re.compile(r"has (\d+) left of its budget of (\d+)")


async def check_idle(service: Service, metrics_urls: Sequence[str], settle_s: float = SETTLE_S) -> bool:
    """``metrics_urls`` are the base URLs of the workers and of any other routers."""

    async def find() -> list[str]:
        found = [finding for stats in await service.stats() for finding in held_in_status(stats)]
        for url in (service.http_url, *metrics_urls):
            async with plain_http_client(url) as client:
                text = (await client.get("/metrics", headers=bearer(ADMIN_KEY))).raise_for_status().text
            found += [f"{url}: {finding}" for finding in held_in_metrics(text)]
        return found

    return check_none("queued request, slot, session or KV page left", await _once_settled(find, settle_s))


def held_in_status(stats: dict[str, Any]) -> Iterator[str]:
    amounts = {name: stats[name] for name in ("under_way", "waiting", "leases")}
    amounts |= {f"sessions on {worker['address']}": worker["sessions"] for worker in stats["workers"]}
    return (f"status: {name}: {amount}" for name, amount in amounts.items() if amount)


def held_in_metrics(text: str) -> Iterator[str]:
    samples = [sample for family in text_string_to_metric_families(text) for sample in family.samples]
    gauges = [sample for sample in samples if sample.name in _GAUGES]
    if not gauges:
        yield "it has none of the expected gauges"
    for gauge in gauges:
        if gauge.value and gauge.labels.get("state") != "free":
            yield f"{gauge.name}{gauge.labels}: {gauge.value:g}"


async def check_reservations(service: Service) -> bool:
    """Lower the crowd's budget until a request needs all that is left, which it gets only if nothing is reserved."""
    async with service.replicas() as replicas:
        found = [await _once_settled(partial(_spend_the_rest, service, replica)) for replica in replicas]
    return check_none("budget reservation left", (finding for findings in found for finding in findings))


async def _spend_the_rest(service: Service, replica: httpx.AsyncClient) -> list[str]:
    choice_tokens = len(PROMPT) + 1
    wanted = choice_tokens + 1  # the second choice starts if one token remains after the first
    refusal = await _complete(replica, _OVERSIZED)
    if (balance := _BALANCE.search(refusal.text)) is None:  # the previous replica has used it up
        _set_budget(service, TOKEN_BUDGET)
        return [f"an oversized request was not told its balance: {refusal.status_code} {refusal.text[:200]}"]
    left, budget = map(int, balance.groups())
    if left != wanted:
        _set_budget(service, budget - left + wanted)
        return [f"the router did not lower the budget: {left} tokens are left"]
    response = await _complete(replica, {"n": 2, "max_tokens": 1})
    return [] if response.is_success else [f"{response.status_code} {response.text}"]


async def _complete(replica: httpx.AsyncClient, fields: dict[str, int]) -> httpx.Response:
    headers = bearer(API_KEY) | {"x-request-id": f"{REQUEST_ID_PREFIX}budget"}
    return await replica.post("/v1/completions", json={"model": PRIMARY, "prompt": PROMPT, **fields}, headers=headers)


def _set_budget(service: Service, num_tokens: int) -> None:
    keys = json.loads(service.keys_file.read_text())
    if keys[API_KEY]["tokens_per_month"] != num_tokens:
        keys[API_KEY]["tokens_per_month"] = num_tokens
        write_private(service.keys_file, keys)


async def _once_settled(find: Callable[[], Awaitable[list[str]]], settle_s: float = SETTLE_S) -> list[str]:
    """Poll until there are no findings, or return the last ones."""
    deadline = time.monotonic() + settle_s
    while (findings := await find()) and time.monotonic() < deadline:  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)
    return findings
