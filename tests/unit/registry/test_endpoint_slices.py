"""Worker discovery through Kubernetes, including API server failures."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from paceline.registry import endpoint_slices, rollout

from tests.kube_api import KubeApi, Object, kube_api
from tests.waiting import FOREVER_S, bounded, until

READY, LOADING, TERMINATING = {"ready": True}, {"ready": False}, {"ready": False, "terminating": True}


def slice_of(name: str, side: str = "verifier", /, **hosts: Object) -> Object:
    return {
        "metadata": {"name": name, "labels": {endpoint_slices.SIDE_LABEL: side}},
        "ports": [{"name": "admin", "port": 2}, {"name": "grpc", "port": 1}] if hosts else None,
        "endpoints": [{"addresses": [host], "conditions": each} for host, each in hosts.items()] or None,
    }


@dataclass
class Watching:
    """A source that is read, and whose pauses take no time."""

    api: KubeApi
    lists: list[str] = field(default_factory=lambda: [""])
    paused_s: float = 0.0

    async def read(self) -> None:
        async for found in endpoint_slices.members("a=b", self.sleep):
            self.lists.append(", ".join(sorted(f"{m.side.value} {m.address}{' drains' * m.draining}" for m in found)))

    async def sleep(self, seconds: float) -> None:
        self.paused_s += seconds
        await asyncio.sleep(0.001)

    async def sees(self, expected: str) -> None:
        await until(lambda: self.lists[-1] == expected, expected, lambda: self.lists[-1])


@pytest.fixture
async def it(tmp_path: Path) -> AsyncIterator[Watching]:
    async with kube_api(tmp_path) as api:
        api.put("endpointslices", slice_of("v", a=READY, b=LOADING))
        watching = Watching(api)
        reading = asyncio.create_task(watching.read())
        await watching.sees("verifier a:1")
        await until(lambda: len(api.asked) == 2)
        yield watching
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)


async def test_pods_join_drain_and_go(it: Watching) -> None:
    it.api.put("endpointslices", slice_of("empty"))
    it.api.put("endpointslices", slice_of("r", "router", r=READY))
    it.api.put("endpointslices", slice_of("d", "draft", **{"fd00::1": {}}))
    it.api.put("endpointslices", slice_of("v", a=TERMINATING, b=READY))
    await it.sees("draft [fd00::1]:1, verifier a:1 drains, verifier b:1")
    it.api.delete("endpointslices", "v")
    await it.sees("draft [fd00::1]:1")


async def test_a_slice_may_be_large(it: Watching) -> None:
    it.api.put("endpointslices", slice_of("v", b=READY, **{f"{n:01000}": LOADING for n in range(999)}))
    await it.sees("verifier b:1")


async def test_a_lost_watch_goes_on_where_it_was(it: Watching) -> None:
    it.api.put("endpointslices", slice_of("v", b=READY))
    await it.sees("verifier b:1")
    it.api.cut_watches()
    it.api.put("endpointslices", slice_of("v", c=READY))
    await it.sees("verifier c:1")
    assert it.api.asked == ["list endpointslices", "watch endpointslices 1", "watch endpointslices 2"]


async def test_after_410_all_is_listed_anew_and_what_went_meanwhile_is_gone(it: Watching) -> None:
    it.api.cut_watches()
    it.api.delete("endpointslices", "v")
    it.api.put("endpointslices", slice_of("w", c=READY))
    it.api.compact()
    await it.sees("verifier c:1")
    assert it.api.asked.count("list endpointslices") == 2


async def test_while_the_server_is_away_for_a_minute_the_last_list_stands(it: Watching) -> None:
    it.api.away = True
    it.api.put("endpointslices", slice_of("v", b=READY))
    await until(lambda: it.paused_s > 60)
    assert set(it.lists[1:]) == {"verifier a:1"}
    it.api.away = False
    await it.sees("verifier b:1")


async def test_a_missing_role_is_logged_once_and_needs_no_restart(
    it: Watching, caplog: pytest.LogCaptureFixture
) -> None:
    it.api.denied = {"endpointslices"}
    it.api.cut_watches()
    it.api.put("endpointslices", slice_of("v", b=READY))
    await until(lambda: it.paused_s > 10)
    assert caplog.text.count('cannot list resource "endpointslices"; the pod\'s ServiceAccount needs a Role') == 1
    it.api.denied = set()
    await it.sees("verifier b:1")


def deployment(seen: int, pods: int, updated: int) -> Object:
    status = {"observedGeneration": seen, "replicas": pods, "updatedReplicas": updated, "availableReplicas": 2}
    return {"metadata": {"name": "verifiers", "generation": 2}, "status": status}


@pytest.mark.parametrize("rolling", [deployment(1, 2, 2), deployment(2, 3, 2)], ids=["not seen", "an old pod"])
async def test_old_pods_that_are_available_are_no_complete_rollout(it: Watching, rolling: Object) -> None:
    it.api.put("deployments", rolling)
    waiting = asyncio.create_task(rollout.wait("a=b", FOREVER_S))
    await until(lambda: "list deployments" in it.api.asked)
    it.api.put("deployments", deployment(2, 2, 2))
    await bounded(waiting)
    assert it.api.asked.count("list deployments") > 1


async def test_a_rollout_that_never_ends_keeps_no_router_away(it: Watching, capsys: pytest.CaptureFixture[str]) -> None:
    it.api.put("deployments", deployment(2, 3, 1))
    await rollout.wait("a=b", 0.05)
    assert "not complete after 0.05 s; continuing" in capsys.readouterr().err
