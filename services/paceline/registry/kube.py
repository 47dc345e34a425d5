"""The Kubernetes API, as plain JSON. The ``kubernetes`` client finds the server, and keeps credentials fresh.

Its typed models aren't used: they refuse what servers do send, such as a slice whose endpoints are null.
"""

from __future__ import annotations

import json
import os
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import asynccontextmanager
from http import HTTPStatus
from pathlib import Path
from typing import Any

import aiohttp
from kubernetes.aio import client, config

from paceline.nouns.errors import Unavailable

TIMEOUT_S = 10.0
WATCH_S = 60  # a watch is begun anew after this: on a connection that died unnoticed nothing would ever come
MAX_EVENT_BYTES = 8 << 20
_NAMESPACE_FILE = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")
_GROUPS = {
    "deployments": "apis/apps/v1",
    "endpointslices": "apis/discovery.k8s.io/v1",
    "events": "api/v1",
    "leases": "apis/coordination.k8s.io/v1",
}

Object = dict[str, Any]


class KubeError(Unavailable):
    """The API server refused, with an HTTP status, or did not answer: 0."""

    def __init__(self, status: int, message: str) -> None:
        self.status = status
        hint = "; the pod's ServiceAccount needs a Role that allows it" if status == HTTPStatus.FORBIDDEN else ""
        super().__init__(f"Kubernetes: {message}{hint}")


class Kube:
    """One namespace. Paths begin with a resource, as ``deployments/NAME/scale``. Everything raises KubeError."""

    def __init__(self, api: Any, namespace: str) -> None:
        self._api, self.namespace = api, namespace

    async def call(self, method: str, path: str, body: Object | None = None, **query: str) -> Object:
        """What the server answers, within TIMEOUT_S."""
        async with self._response(method, path, body, query, TIMEOUT_S) as response:
            return dict(json.loads(await response.read()))

    async def watch(self, path: str, version: str, **query: str) -> AsyncGenerator[tuple[str, Object], None]:
        """Kinds of events after a resource version, and their objects, until the server ends the watch."""
        query |= {"watch": "true", "allowWatchBookmarks": "true"}
        query |= {"resourceVersion": version, "timeoutSeconds": str(WATCH_S)}
        async with self._response("GET", path, None, query, WATCH_S + TIMEOUT_S) as response:
            rest = b""
            async for chunk in response.content.iter_any():  # a slice's line is longer than aiohttp would read
                *lines, rest = (rest + chunk).split(b"\n")
                if len(rest) > MAX_EVENT_BYTES:
                    raise KubeError(0, f"an event of more than {MAX_EVENT_BYTES} bytes")
                for event in map(json.loads, filter(None, lines)):
                    if event["type"] == "ERROR":
                        raise KubeError(event["object"]["code"], event["object"]["message"])
                    yield event["type"], event["object"]

    @asynccontextmanager
    async def _response(
        self, method: str, path: str, body: Object | None, query: Mapping[str, str], timeout_s: float
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        url = f"/{_GROUPS[path.partition('/')[0]]}/namespaces/{self.namespace}/{path}"
        try:
            request = await self._api.param_serialize(
                method, url, query_params=list(query.items()), body=body, auth_settings=["BearerToken"]
            )
            answer = await self._api.call_api(*request, _request_timeout=aiohttp.ClientTimeout(total=timeout_s))
            async with answer.response as response:
                if not response.ok:
                    said = await response.json() if response.content_type == "application/json" else {}
                    raise KubeError(response.status, said.get("message") or f"{method} {url}: {response.status}")
                yield response
        except (aiohttp.ClientError, client.ApiException, OSError, ValueError) as error:
            raise KubeError(0, f"{method} {url}: {str(error) or 'no answer in time'}") from error


@asynccontextmanager
async def connected() -> AsyncIterator[Kube]:
    """As the pod's ServiceAccount, in its namespace; or as ``$KUBECONFIG`` says. Raises KubeError without either."""
    settings = client.Configuration()
    try:
        if "KUBERNETES_SERVICE_HOST" in os.environ and "KUBECONFIG" not in os.environ:
            config.load_incluster_config(settings)
            namespace = _NAMESPACE_FILE.read_text(encoding="utf-8").strip()  # noqa: ASYNC240  # it lies in memory
        else:
            loader = await config.load_kube_config(
                os.environ.get("KUBECONFIG"), client_configuration=settings, persist_config=False
            )
            namespace = loader.current_context["context"].get("namespace", "default")
    except (config.ConfigException, OSError) as error:
        raise KubeError(0, f"expected a pod with a ServiceAccount's token, or $KUBECONFIG; got: {error}") from error
    async with client.ApiClient(settings) as api:
        yield Kube(api, namespace)
