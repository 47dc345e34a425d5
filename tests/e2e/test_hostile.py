"""A thousand requests from ``bench hostile`` run beside valid canary requests on the shared cluster."""

import asyncio

import pytest

from tests.acceptance.hostile.canaries import canaries
from tests.acceptance.hostile.cluster import HealthMonitor, describe_workers, endpoints_of
from tests.acceptance.hostile.mix import hostile_request
from tests.acceptance.hostile.sender import RequestResult, Sender, describe_failures
from tests.e2e.hosting import HostedCluster
from tests.support.waiting import PATIENCE_S

pytestmark = [pytest.mark.e2e, pytest.mark.model]

REQUESTS = 1000
SEED = 9


async def test_hostile_requests_crash_no_process_and_affect_no_other_request(demo_cluster: HostedCluster) -> None:
    await demo_cluster.until_healthy()
    endpoints = endpoints_of(demo_cluster.cluster)
    worker_info = await describe_workers(endpoints)
    workers = {name: info.pid for name, info in demo_cluster.cluster.processes.items() if info.pid is not None}
    replicas = {f"replica {pid}": pid for pid in await demo_cluster.statuses()}
    monitor = HealthMonitor(demo_cluster.cluster.log_dir, workers | replicas)
    outcomes: list[RequestResult] = []
    async with canaries(endpoints, PATIENCE_S) as canary_sender:
        done = asyncio.Event()
        canary_task = asyncio.create_task(canary_sender.repeat_until(done.is_set))
        async with Sender(endpoints, PATIENCE_S) as sender:
            await sender.send_all(
                ((index, hostile_request(SEED, index, worker_info)) for index in range(REQUESTS)), outcomes
            )
        done.set()
        await canary_task
    faults = [
        *describe_failures(outcomes, lambda index: hostile_request(SEED, index, worker_info)),
        *monitor.logged_errors(),
    ]
    assert not faults, "\n".join(faults)
    assert monitor.dead_processes() == []
    assert [result.mismatch for result in canary_sender.results if result.mismatch] == []
    await demo_cluster.until_idle()
