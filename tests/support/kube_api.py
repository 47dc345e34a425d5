"""A fake of the parts of the Kubernetes API server that Paceline uses, with fault injection.

``tests/deploy/test_kubernetes.py`` runs the same clients against a real API server.
"""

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
    """Serves one namespace and ignores label selectors."""

    def __init__(self) -> None:
        self.objects: dict[str, dict[str, Object]] = defaultdict(dict)  # by resource and name
        self.requests: list[str] = []  # such as "list endpointslices" or "watch endpointslices 7"
        self.denied: set[str] = set()  # resources that respond with 403
        self.unreachable = False
        self.before_write: Callable[[str], object] = lambda resource: None
        self._history: list[tuple[str, str, Object]] = []  # resource, event, object; version n is at n - 1
        self._oldest_version = self._num_cuts = 0

    def put(self, resource: str, new: Object) -> Object:
        name = new["metadata"]["name"]
        self.objects[resource][name] = self._record(
            resource, "MODIFIED" if name in self.objects[resource] else "ADDED", new
        )
        return self.objects[resource][name]

    def delete(self, resource: str, name: str) -> None:
        self._record(resource, "DELETED", self.objects[resource].pop(name))

    def cut_watches(self) -> None:
        self._num_cuts += 1

    def compact(self) -> None:
        """Compact the history, so that watches from an older resource version get 410 Gone."""
        self._oldest_version = len(self._history)

    def _record(self, resource: str, event: str, obj: Object) -> Object:
        stored = deepcopy(obj)
        stored["metadata"]["resourceVersion"] = str(len(self._history) + 1)
        self._history.append((resource, event, stored))
        return stored

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        resource, name, subresource = (*request.path.partition("/namespaces/here/")[2].split("/"), "", "")[:3]
        if self.unreachable:
            return _abort(request)
        if request.headers.get("authorization") != "Bearer token" or resource in self.denied:
            return _status(403, f'{resource} is forbidden: User "router" cannot list resource "{resource}"')
        if "watch" in request.query:
            return await self._watch(request, resource, int(request.query["resourceVersion"]))
        if request.method != "GET":
            return self._write(resource, name, subresource, await request.json())
        self.requests.append(f"{'get' if name else 'list'} {resource}")
        listing = {
            "metadata": {"resourceVersion": str(len(self._history))},
            "items": [*self.objects[resource].values()],
        }
        found = self.objects[resource].get(name) if name else listing
        return web.json_response(found) if found else _status(404, f"{name} not found")

    def _write(self, resource: str, name: str, subresource: str, body: Object) -> web.Response:
        self.requests.append(f"{'update' if name else 'create'} {resource}")
        self.before_write(resource)
        metadata = body["metadata"]
        old = self.objects[resource].get(metadata.setdefault("name", f"generated-{len(self._history)}"), {})
        if old.get("metadata", {}).get("resourceVersion") != metadata.get("resourceVersion"):
            return _status(409, "the object has been modified")
        return web.json_response(self.put(resource, old | {"spec": body["spec"]} if subresource == "scale" else body))

    async def _watch(self, request: web.BaseRequest, resource: str, version: int) -> web.StreamResponse:
        self.requests.append(f"watch {resource} {version}")
        if version < self._oldest_version:  # like the real server, report it inside a stream with status 200
            return web.Response(body=_event_line("ERROR", {"code": 410, "message": "too old resource version"}))
        response, num_cuts = web.StreamResponse(), self._num_cuts
        await response.prepare(request)
        await response.write(_event_line("BOOKMARK", {"metadata": {"resourceVersion": str(version)}}))
        while num_cuts == self._num_cuts and not self.unreachable:
            events, version = self._history[version:], len(self._history)
            await response.write(b"".join(_event_line(event, obj) for kind, event, obj in events if kind == resource))
            await asyncio.sleep(0.005)
        _abort(request)
        return response


def _event_line(event: str, obj: Object) -> bytes:
    return json.dumps({"type": event, "object": obj}).encode() + b"\n"


def _status(code: int, message: str) -> web.Response:
    return web.json_response({"kind": "Status", "code": code, "message": message}, status=code)


def _abort(request: web.BaseRequest) -> web.Response:
    if request.transport is not None:
        request.transport.abort()
    return web.Response()


def kubeconfig(path: Path, server: str, token: str, namespace: str, authority: str = "") -> str:
    """Write a kubeconfig file and return its path."""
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
    """Run a fake API server and point ``$KUBECONFIG`` at it."""
    api = KubeApi()
    runner = web.ServerRunner(web.Server(api.handle, handler_cancellation=True, access_log=None))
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
