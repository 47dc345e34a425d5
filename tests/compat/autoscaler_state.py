"""Starts today's autoscaler on the Lease that a release stored."""

import json
from contextlib import asynccontextmanager

from paceline.discovery.kube import connected

from tests.support.kube_api import kube_api
from tests.unit.autoscaler.test_autoscaler import FakeCluster


@asynccontextmanager
async def autoscaler_with(lease, folder):
    """Yield the cluster after its first decision, and the stored state."""
    (stored,) = map(json.loads, lease["metadata"]["annotations"].values())
    async with kube_api(folder) as api, connected() as kube:
        api.put("leases", lease)
        cluster = FakeCluster(api, kube)
        cluster.now = stored["time"]
        await cluster.scaler.run_once()
        yield cluster, stored
