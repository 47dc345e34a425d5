"""A router with a latency target whose only verifier is full, as its clients and the autoscaler see it."""

import asyncio
import time
from contextlib import asynccontextmanager

import httpx
import pytest
from paceline.autoscaler.kubernetes.scraping import ActivityTracker
from paceline.common.config.router import RouterConfig
from paceline.common.types.errors import Overloaded
from paceline.router.http.app import http_app
from paceline.router.keep_alive import keeping_alive
from paceline.router.metrics import RouterMetrics
from paceline.router.tenants.auth import OPEN
from paceline.telemetry.registry import MetricRegistry

from tests.support.waiting import PATIENCE_S, bounded, until
from tests.unit.router.router_kit import PROMPT, ask, cluster, collect, completed
from tests.unit.router.router_workers import ScriptedVerifier, VerifierScript


@asynccontextmanager
async def full_cluster(queue_timeout_s=PATIENCE_S, **settings):
    """Every request is late at once. Leaving the block lets the running one finish."""
    verifier = ScriptedVerifier(VerifierScript(max_sessions=1, pause=True))
    async with cluster([verifier], target_ttft_ms=1e-6, queue_timeout_s=queue_timeout_s, **settings) as router:
        running = asyncio.ensure_future(collect(router, ask(2)))
        await until(lambda: verifier.sessions)
        yield router, verifier.script
        verifier.script.pause = False
        completed(await bounded(running))


def http_client(router):
    return httpx.AsyncClient(transport=httpx.ASGITransport(http_app(router, OPEN)), base_url="http://router")


@pytest.mark.parametrize("options", [{}, {"stream": True}, {"n": 3}])
async def test_a_refusal_says_when_to_retry(options):
    async with full_cluster(queue_timeout_s=0.1) as (router, _), http_client(router) as client:
        response = await client.post("/v1/completions", json={"prompt": PROMPT, **options})
        assert (response.status_code, response.headers["retry-after"]) == (429, "1")
        await until(lambda: not router.snapshot().waiting)


async def test_all_choices_are_served_once_there_is_room():
    async with full_cluster() as (router, script), http_client(router) as client:
        response = asyncio.ensure_future(client.post("/v1/completions", json={"prompt": PROMPT, "n": 3}))
        await until(lambda: router.snapshot().waiting)
        script.pause = False
        assert len((await bounded(response)).json()["choices"]) == 3


async def test_a_new_request_takes_a_late_ones_slot_and_the_autoscaler_counts_both():
    async with full_cluster(max_sessions=2) as (router, script):
        metrics = RouterMetrics(MetricRegistry(), "beside")
        metrics.watch(router)
        tracker = ActivityTracker()
        tracker.update({"router": {"0": metrics.pages()["/metrics"]()}}, 0)
        late = asyncio.ensure_future(collect(router, ask(2)))
        await until(lambda: router.snapshot().waiting)
        new = asyncio.ensure_future(collect(router, ask(2)))
        with pytest.raises(Overloaded):
            await bounded(late)
        await until(lambda: router.snapshot().rounds.answers_started == 3)
        activity = tracker.update({"router": {"0": metrics.pages()["/metrics"]()}}, 1)
        assert (activity.waiting, activity.offered, activity.offered_tokens, activity.placed) == (1, 2, 6, 0)
        script.pause = False
        completed(await bounded(new))


@pytest.mark.parametrize(
    ("settings", "seconds"),
    [({}, 10), ({"target_itl_ms": 75}, 35), ({"target_ttft_ms": 1, "keep_alive_s": 8}, 8)],
)
def test_by_default_no_keep_alive_precedes_a_refusal(settings, seconds):
    in_replica = RouterConfig(**RouterConfig(**settings).model_dump())  # it receives every field
    assert in_replica.http_keep_alive_s == seconds


async def test_after_a_stall_a_refusal_precedes_the_keep_alive():
    pings = []

    async def ping():
        pings.append("ping")

    async with keeping_alive(None, ping, 0.01):
        time.sleep(0.3)  # noqa: ASYNC251  # as if the process were stopped
        for _ in range(20):  # a refusal takes a few turns of the loop to end its stream
            await asyncio.sleep(0)
        assert not pings
        await until(lambda: pings)
