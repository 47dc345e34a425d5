"""Workers as Kubernetes knows them: the endpoints of their Services, listed and then watched.

    list ──▶ watch from the version seen last ──┬─ ended, lost, refused ──▶ a pause, and watch again
      ▲                                         │
      └────── 410 Gone: that version is too old ┘

A slice has its Service's labels, of which one says the side. A pod that is deleted is *terminating* there before its
preStop hook has run: so routers give it no new sessions, and by SIGTERM fewer are left to move.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import aclosing
from http import HTTPStatus

from paceline.nouns.workers import Member, Side
from paceline.registry.kube import KubeError, Object, connected
from paceline.runtime.complaints import Complaints
from paceline.runtime.ports import authority

log = logging.getLogger(__name__)

SIDE_LABEL = "app.kubernetes.io/component"
PORT_NAME = "grpc"
FIRST_PAUSE_S, MAX_PAUSE_S = 0.1, 2.0
_SIDES = {side.value: side for side in Side}


async def members(
    selector: str, sleep: Callable[[float], Awaitable[object]] = asyncio.sleep
) -> AsyncGenerator[frozenset[Member], None]:
    """A router's source: the endpoints of the Services that a label selector finds in its namespace."""
    slices: dict[str, frozenset[Member]] = {}
    version, pause_s, complain = "", FIRST_PAUSE_S, Complaints(log)
    while True:
        try:
            async with connected() as kube:
                if not version:
                    found = await kube.call("GET", "endpointslices", labelSelector=selector)
                    slices = {each["metadata"]["name"]: frozenset(_members_of(each)) for each in found["items"]}
                    version = found["metadata"]["resourceVersion"]
                    yield frozenset().union(*slices.values())
                async with aclosing(kube.watch("endpointslices", version, labelSelector=selector)) as events:
                    async for kind, each in events:
                        version, pause_s = each["metadata"]["resourceVersion"], FIRST_PAUSE_S
                        if kind == "DELETED":
                            slices.pop(each["metadata"]["name"], None)
                        elif kind != "BOOKMARK":
                            slices[each["metadata"]["name"]] = frozenset(_members_of(each))
                        yield frozenset().union(*slices.values())
        except KubeError as error:
            pause_s = min(2 * pause_s, MAX_PAUSE_S)
            if error.status in {HTTPStatus.GONE, HTTPStatus.GATEWAY_TIMEOUT}:  # too old; too new for a restored etcd
                version = ""
            else:
                complain(f"registry ({error.status or 'no answer'}): %s; the workers known so far stay", error)
        await sleep(pause_s)


def _members_of(found: Object) -> Iterator[Member]:
    """Endpoints that are ready, or terminating. One that is neither is loading its model, or has failed."""
    side = _SIDES.get(found["metadata"].get("labels", {}).get(SIDE_LABEL))
    port = next((each.get("port") for each in found.get("ports") or () if each.get("name") == PORT_NAME), None)
    if side is None or port is None:
        return
    for endpoint in found.get("endpoints") or ():
        conditions = endpoint.get("conditions", {})
        draining = bool(conditions.get("terminating"))
        if draining or conditions.get("ready") is not False:  # unknown counts as ready, says the API
            yield Member(side, authority(endpoint["addresses"][0], port), draining)
