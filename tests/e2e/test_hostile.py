"""A thousand requests from ``bench hostile`` run beside valid canary requests on the shared cluster."""

from __future__ import annotations

import asyncio

import pytest

from tests.acceptance.hostile.canaries import canaries
from tests.acceptance.hostile.fleet import Standing, facts_of, fleet_of
from tests.acceptance.hostile.requests import request
from tests.acceptance.hostile.sending import Came, Sender, distinct_faults
from tests.e2e.hosting import HostedCluster

pytestmark = [pytest.mark.e2e, pytest.mark.model]

REQUESTS = 1000
SEED = 9


async def test_hostile_requests_crash_no_process_and_affect_no_other_request(demo_cluster: HostedCluster) -> None:
    await demo_cluster.until_healthy()
    fleet = fleet_of(demo_cluster.cluster)
    facts = await facts_of(fleet)
    workers = {name: info.pid for name, info in demo_cluster.cluster.processes.items() if info.pid is not None}
    replicas = {f"replica {pid}": pid for pid in await demo_cluster.statuses()}
    monitor = Standing.of(demo_cluster.cluster.log_dir, workers | replicas)
    outcomes: list[Came] = []
    async with canaries(fleet) as canary_sender:
        done = asyncio.Event()
        canary_task = asyncio.create_task(canary_sender.sing(done.is_set))
        async with Sender(fleet) as sender:
            await sender.send_all(((number, request(SEED, number, facts)) for number in range(REQUESTS)), outcomes)
        done.set()
        await canary_task
    faults = [*distinct_faults(outcomes, lambda number: request(SEED, number, facts)), *monitor.errors()]
    assert not faults, "\n".join(faults)
    assert monitor.dead() == []
    assert [heard.wrong for heard in canary_sender.heard if heard.wrong] == []
    await demo_cluster.until_idle()
