"""A thousand of the bench's hostile requests, and good ones beside them, to a cluster that others share."""

from __future__ import annotations

import asyncio

import pytest

from tests.acceptance.hostile.canaries import canaries
from tests.acceptance.hostile.fleet import Standing, facts_of, fleet_of
from tests.acceptance.hostile.requests import request
from tests.acceptance.hostile.sending import Came, Sender, distinct_faults
from tests.e2e.hosting import Hosted

pytestmark = [pytest.mark.e2e, pytest.mark.model]

REQUESTS = 1000
SEED = 9


async def test_nothing_falls_and_nobody_else_notices(demo_cluster: Hosted) -> None:
    await demo_cluster.until_whole()
    fleet = fleet_of(demo_cluster.cluster)
    facts = await facts_of(fleet)
    workers = {name: info.pid for name, info in demo_cluster.cluster.processes.items() if info.pid is not None}
    replicas = {f"replica {pid}": pid for pid in await demo_cluster.statuses()}
    standing = Standing.of(demo_cluster.cluster.log_dir, workers | replicas)
    came: list[Came] = []
    async with canaries(fleet) as singing:
        done = asyncio.Event()
        song = asyncio.create_task(singing.sing(done.is_set))
        async with Sender(fleet) as sender:
            await sender.send_all(((number, request(SEED, number, facts)) for number in range(REQUESTS)), came)
        done.set()
        await song
    faults = [*distinct_faults(came, lambda number: request(SEED, number, facts)), *standing.errors()]
    assert not faults, "\n".join(faults)
    assert standing.dead() == []
    assert [heard.wrong for heard in singing.heard if heard.wrong] == []
    await demo_cluster.until_idle()
