"""Worker discovery through Kubernetes, including API server failures."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from paceline.discovery import endpoint_slices, rollout

from tests.support.kube_api import KubeApi, Object, kube_api
from tests.support.waiting import FOREVER_S, bounded, until

READY, LOADING, TERMINATING = {"ready": True}, {"ready": False}, {"ready": False, "terminating": True}


def slice_of(name: str, side: str = "verifier", /, **hosts: Object) -> Object:
    return {
        "metadata": {"name": name, "labels": {endpoint_slices.SIDE_LABEL: side}},
        "ports": [{"name": "admin", "port": 2}, {"name": "grpc", "port": 1}] if hosts else None,
        "endpoints": [{"addresses": [host], "conditions": conditions} for host, conditions in hosts.items()] or None,
    }


@dataclass
class Watcher:
    """Reads the worker lists, skipping the backoff pauses."""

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
async def watcher(tmp_path: Path) -> AsyncIterator[Watcher]:
    async with kube_api(tmp_path) as api:
        api.put("endpointslices", slice_of("v", a=READY, b=LOADING))
        watching = Watcher(api)
        reading = asyncio.create_task(watching.read())
        await watching.sees("verifier a:1")
        await until(lambda: len(api.requests) == 2)
        yield watching
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)


async def test_pods_join_drain_and_go(watcher: Watcher) -> None:
    watcher.api.put("endpointslices", slice_of("empty"))
    watcher.api.put("endpointslices", slice_of("r", "router", r=READY))
    watcher.api.put("endpointslices", slice_of("d", "draft", **{"fd00::1": {}}))
    watcher.api.put("endpointslices", slice_of("v", a=TERMINATING, b=READY))
    await watcher.sees("draft [fd00::1]:1, verifier a:1 drains, verifier b:1")
    watcher.api.delete("endpointslices", "v")
    await watcher.sees("draft [fd00::1]:1")


async def test_a_slice_may_be_large(watcher: Watcher) -> None:
    watcher.api.put("endpointslices", slice_of("v", b=READY, **{f"{n:01000}": LOADING for n in range(999)}))
    await watcher.sees("verifier b:1")


async def test_a_lost_watch_resumes_from_its_version(watcher: Watcher) -> None:
    watcher.api.put("endpointslices", slice_of("v", b=READY))
    await watcher.sees("verifier b:1")
    watcher.api.cut_watches()
    watcher.api.put("endpointslices", slice_of("v", c=READY))
    await watcher.sees("verifier c:1")
    assert watcher.api.requests == ["list endpointslices", "watch endpointslices 1", "watch endpointslices 2"]


async def test_410_triggers_a_new_list(watcher: Watcher) -> None:
    watcher.api.cut_watches()
    watcher.api.delete("endpointslices", "v")
    watcher.api.put("endpointslices", slice_of("w", c=READY))
    watcher.api.compact()
    await watcher.sees("verifier c:1")
    assert watcher.api.requests.count("list endpointslices") == 2


async def test_the_last_list_stays_during_an_outage(watcher: Watcher) -> None:
    watcher.api.unreachable = True
    watcher.api.put("endpointslices", slice_of("v", b=READY))
    await until(lambda: watcher.paused_s > 60)
    assert set(watcher.lists[1:]) == {"verifier a:1"}
    watcher.api.unreachable = False
    await watcher.sees("verifier b:1")


async def test_a_missing_role_is_logged_once_and_needs_no_restart(
    watcher: Watcher, caplog: pytest.LogCaptureFixture
) -> None:
    watcher.api.denied = {"endpointslices"}
    watcher.api.cut_watches()
    watcher.api.put("endpointslices", slice_of("v", b=READY))
    await until(lambda: watcher.paused_s > 10)
    assert caplog.text.count('cannot list resource "endpointslices"; the pod\'s ServiceAccount needs a Role') == 1
    watcher.api.denied = set()
    await watcher.sees("verifier b:1")


def deployment(seen: int, pods: int, updated: int) -> Object:
    status = {"observedGeneration": seen, "replicas": pods, "updatedReplicas": updated, "availableReplicas": 2}
    return {"metadata": {"name": "verifiers", "generation": 2}, "status": status}


@pytest.mark.parametrize("rolling", [deployment(1, 2, 2), deployment(2, 3, 2)], ids=["not seen", "an old pod"])
async def test_available_old_pods_do_not_complete_a_rollout(watcher: Watcher, rolling: Object) -> None:
    watcher.api.put("deployments", rolling)
    waiting = asyncio.create_task(rollout.wait("a=b", FOREVER_S))
    await until(lambda: "list deployments" in watcher.api.requests)
    watcher.api.put("deployments", deployment(2, 2, 2))
    await bounded(waiting)
    assert watcher.api.requests.count("list deployments") > 1


async def test_a_stuck_rollout_does_not_block_the_router(watcher: Watcher, capsys: pytest.CaptureFixture[str]) -> None:
    watcher.api.put("deployments", deployment(2, 3, 1))
    await rollout.wait("a=b", 0.05)
    assert "not complete after 0.05 s; continuing" in capsys.readouterr().err


def routers(**pods: Object) -> Object:
    endpoints = [{"targetRef": {"name": name}, "conditions": conditions} for name, conditions in pods.items()]
    return {"metadata": {"name": "v"}, "endpoints": endpoints or None}  # replaces the fixture's: selectors are ignored


@pytest.mark.parametrize(
    "needed",
    [routers(), routers(old_aaaaa=TERMINATING, new_bbbbb=LOADING), routers(old_aaaaa=READY, new_ccccc=READY)],
    ids=["no router", "the only router is evicted", "its revision already serves"],
)
async def test_a_router_waits_only_while_it_is_not_needed(watcher: Watcher, needed: Object) -> None:
    watcher.api.put("deployments", deployment(2, 3, 1))
    watcher.api.put("endpointslices", routers(old_aaaaa=READY, new_bbbbb=LOADING))
    waiting = asyncio.create_task(rollout.wait("a=b", FOREVER_S, "c=d", "new_bbbbb"))
    await until(lambda: waiting.done() or watcher.api.requests.count("list deployments") > 1)
    assert not waiting.done()
    watcher.api.put("endpointslices", needed)
    await bounded(waiting)


def test_a_rollout_past_its_deadline_is_not_awaited() -> None:
    stuck = deployment(2, 3, 1)
    stuck["status"]["conditions"] = [{"type": "Progressing", "reason": "ProgressDeadlineExceeded"}]
    assert not rollout.rolling(stuck)
