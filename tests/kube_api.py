"""As much of a Kubernetes API server as Paceline asks for, with the faults of a real one on demand.

``tests/deploy/test_kubernetes.py`` has the same clients talk to the real one.
"""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

Object = dict[str, Any]


class KubeApi:
    """One namespace. Label selectors select everything."""

    def __init__(self) -> None:
        self.objects: dict[str, dict[str, Object]] = defaultdict(dict)  # by resource and name
        self.asked: list[str] = []  # as "list endpointslices", or "watch endpointslices 7"
        self.denied: set[str] = set()  # resources
        self.away = False
        self.before_write: Callable[[str], object] = lambda resource: None
        self._history: list[tuple[str, str, Object]] = []  # resource, event, object; version n is at n - 1
        self._oldest = self._cuts = 0

    def put(self, resource: str, new: Object) -> Object:
        name = new["metadata"]["name"]
        self.objects[resource][name] = self._note(
            resource, "MODIFIED" if name in self.objects[resource] else "ADDED", new
        )
        return self.objects[resource][name]

    def delete(self, resource: str, name: str) -> None:
        self._note(resource, "DELETED", self.objects[resource].pop(name))

    def cut_watches(self) -> None:
        self._cuts += 1

    def compact(self) -> None:
        """Forget what has happened: who hasn't seen it all gets 410 Gone."""
        self._oldest = len(self._history)

    def _note(self, resource: str, event: str, given: Object) -> Object:
        noted = deepcopy(given)
        noted["metadata"]["resourceVersion"] = str(len(self._history) + 1)
        self._history.append((resource, event, noted))
        return noted

    async def answer(self, request: web.BaseRequest) -> web.StreamResponse:
        resource, name, part = (*request.path.partition("/namespaces/here/")[2].split("/"), "", "")[:3]
        if self.away:
            return _cut(request)
        if request.headers.get("authorization") != "Bearer token" or resource in self.denied:
            return _status(403, f'{resource} is forbidden: User "router" cannot list resource "{resource}"')
        if "watch" in request.query:
            return await self._watch(request, resource, int(request.query["resourceVersion"]))
        if request.method != "GET":
            return self._write(resource, name, part, await request.json())
        self.asked.append(f"{'get' if name else 'list'} {resource}")
        listed = {"metadata": {"resourceVersion": str(len(self._history))}, "items": [*self.objects[resource].values()]}
        found = self.objects[resource].get(name) if name else listed
        return web.json_response(found) if found else _status(404, f"{name} not found")

    def _write(self, resource: str, name: str, part: str, body: Object) -> web.Response:
        self.asked.append(f"{'update' if name else 'create'} {resource}")
        self.before_write(resource)
        metadata = body["metadata"]
        old = self.objects[resource].get(metadata.setdefault("name", f"generated-{len(self._history)}"), {})
        if old.get("metadata", {}).get("resourceVersion") != metadata.get("resourceVersion"):
            return _status(409, "the object has been modified")
        return web.json_response(self.put(resource, old | {"spec": body["spec"]} if part == "scale" else body))

    async def _watch(self, request: web.BaseRequest, resource: str, seen: int) -> web.StreamResponse:
        self.asked.append(f"watch {resource} {seen}")
        if seen < self._oldest:  # as the real one: within a stream whose status is 200
            return web.Response(body=_line("ERROR", {"code": 410, "message": "too old resource version"}))
        response, cuts = web.StreamResponse(), self._cuts
        await response.prepare(request)
        await response.write(_line("BOOKMARK", {"metadata": {"resourceVersion": str(seen)}}))
        while cuts == self._cuts and not self.away:
            news, seen = self._history[seen:], len(self._history)
            await response.write(b"".join(_line(event, each) for kind, event, each in news if kind == resource))
            await asyncio.sleep(0.005)
        _cut(request)
        return response


def _line(event: str, found: Object) -> bytes:
    return json.dumps({"type": event, "object": found}).encode() + b"\n"


def _status(code: int, message: str) -> web.Response:
    return web.json_response({"kind": "Status", "code": code, "message": message}, status=code)


def _cut(request: web.BaseRequest) -> web.Response:
    if request.transport is not None:
        request.transport.abort()
    return web.Response()


def kubeconfig(path: Path, server: str, token: str, namespace: str, authority: str = "") -> str:
    """Write one; its path."""
    cluster = {"server": server} | ({"certificate-authority": authority} if authority else {})
    config = {
        "current-context": "it",
        "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it", "namespace": namespace}}],
        "clusters": [{"name": "it", "cluster": cluster}],
        "users": [{"name": "it", "user": {"token": token}}],
    }
    path.write_text(json.dumps(config))
    return str(path)


@asynccontextmanager
async def kube_api(folder: Path) -> AsyncIterator[KubeApi]:
    """Serving where ``$KUBECONFIG`` leads."""
    api = KubeApi()
    runner = web.ServerRunner(web.Server(api.answer, handler_cancellation=True, access_log=None))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        with pytest.MonkeyPatch.context() as environment:
            url = f"http://127.0.0.1:{runner.addresses[0][1]}"
            environment.setenv("KUBECONFIG", kubeconfig(folder / "kubeconfig", url, "token", "here"))
            yield api
    finally:
        api.cut_watches()
        await runner.cleanup()
