"""Discovers workers by listing and then watching the EndpointSlices of their Kubernetes Services.

A watch that ends or fails resumes from the last resource version after a backoff. 410 Gone triggers a new list.

A slice carries its Service's labels, one of which gives the worker's side. A deleted pod shows as *terminating* before
its preStop hook runs, so routers stop assigning it sessions and fewer remain to migrate at SIGTERM.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import aclosing
from http import HTTPStatus

from paceline.common.runtime.machine.ports import authority
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.types.workers import Member, Side
from paceline.discovery.kube import Kube, KubeError, Object, connected

log = logging.getLogger(__name__)

SIDE_LABEL = "app.kubernetes.io/component"
SERVICE_LABEL = "kubernetes.io/service-name"
PORT_NAME = "grpc"
FIRST_PAUSE_S = 0.1
MAX_PAUSE_S = 2.0
_SIDES = {side.value: side for side in Side}


async def members(
    selector: str, sleep: Callable[[float], Awaitable[object]] = asyncio.sleep
) -> AsyncGenerator[frozenset[Member]]:
    """Yield the endpoints of the Services that match a label selector in the router's namespace."""
    slices: dict[str, frozenset[Member]] = {}
    version = ""
    pause_s = FIRST_PAUSE_S
    warn = RateLimitedLogger(log)
    while True:
        try:
            async with connected() as kube:
                if not version:
                    resource = await kube.call("GET", "endpointslices", labelSelector=selector)
                    slices = {item["metadata"]["name"]: frozenset(_slice_members(item)) for item in resource["items"]}
                    version = resource["metadata"]["resourceVersion"]
                    yield frozenset().union(*slices.values())
                async with aclosing(kube.watch("endpointslices", version, labelSelector=selector)) as events:
                    async for kind, item in events:
                        version, pause_s = item["metadata"]["resourceVersion"], FIRST_PAUSE_S
                        if kind == "DELETED":
                            slices.pop(item["metadata"]["name"], None)
                        elif kind != "BOOKMARK":
                            slices[item["metadata"]["name"]] = frozenset(_slice_members(item))
                        yield frozenset().union(*slices.values())
        except KubeError as error:
            pause_s = min(2 * pause_s, MAX_PAUSE_S)
            if error.status in {HTTPStatus.GONE, HTTPStatus.GATEWAY_TIMEOUT}:  # too old; too new for a restored etcd
                version = ""
            else:
                warn(f"registry ({error.status or 'no response'}): %s; keeping the current worker list", error)
        await sleep(pause_s)


async def ready_hosts(kube: Kube, service: str) -> list[str] | None:
    """Return the addresses of a Service's ready pods, or None if it has no slices. Raises KubeError."""
    slices = (await kube.call("GET", "endpointslices", labelSelector=f"{SERVICE_LABEL}={service}"))["items"]
    if not slices:
        return None
    family = min(item["addressType"] for item in slices)  # or a dual-stack pod would count twice
    endpoints = (one for item in slices if item["addressType"] == family for one in item.get("endpoints") or ())
    return sorted({one["addresses"][0] for one in endpoints if one.get("conditions", {}).get("ready") is not False})


def _slice_members(resource: Object) -> Iterator[Member]:
    """Yield the ready or terminating endpoints. The others are loading a model or have failed."""
    side = _SIDES.get(resource["metadata"].get("labels", {}).get(SIDE_LABEL))
    port = next((item.get("port") for item in resource.get("ports") or () if item.get("name") == PORT_NAME), None)
    if side is None or port is None:
        return
    for endpoint in resource.get("endpoints") or ():
        conditions = endpoint.get("conditions", {})
        draining = bool(conditions.get("terminating"))
        if draining or conditions.get("ready") is not False:  # the API treats unknown as ready
            yield Member(side, authority(endpoint["addresses"][0], port), draining)
