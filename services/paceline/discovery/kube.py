"""Plain JSON requests to the Kubernetes API, through the ``kubernetes`` package.

Its typed models are avoided because they reject valid responses, such as a slice with null endpoints.
"""

import json
import os
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import asynccontextmanager
from http import HTTPStatus
from pathlib import Path
from typing import Any

import aiohttp
from aiohttp.http import HttpProcessingError
from kubernetes.aio import client, config

from paceline.common.types.errors import Unavailable

TIMEOUT_S = 10.0
WATCH_TIMEOUT_S = 60  # watches are restarted, because a silently dead connection would block forever
_NAMESPACE_FILE = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")
_GROUPS = {
    "deployments": "apis/apps/v1",
    "endpointslices": "apis/discovery.k8s.io/v1",
    "events": "api/v1",
    "leases": "apis/coordination.k8s.io/v1",
}

Object = dict[str, Any]


class KubeError(Unavailable):
    """A failed API request. ``status`` is the HTTP status, or 0 if there was no response."""

    def __init__(self, status: int, message: str) -> None:
        self.status = status
        hint = "; the pod's ServiceAccount needs a Role that allows it" if status == HTTPStatus.FORBIDDEN else ""
        super().__init__(f"Kubernetes: {message}{hint}")


class Kube:
    """A client for one namespace. Paths start with a resource, as in ``deployments/NAME/scale``. Raises KubeError."""

    def __init__(self, api: client.ApiClient, namespace: str) -> None:
        self._api = api
        self.namespace = namespace

    async def call(self, method: str, path: str, body: Object | None = None, **query: str) -> Object:
        """Send a request and return the JSON response within TIMEOUT_S."""
        async with self._response(method, path, body, query, TIMEOUT_S) as response:
            return dict(json.loads(await response.read()))

    async def watch(self, path: str, version: str, **query: str) -> AsyncGenerator[tuple[str, Object]]:
        """Yield the type and object of each event after a resource version, until the server ends the watch."""
        query |= {"watch": "true", "allowWatchBookmarks": "true"}
        query |= {"resourceVersion": version, "timeoutSeconds": str(WATCH_TIMEOUT_S)}
        async with self._response("GET", path, None, query, WATCH_TIMEOUT_S + TIMEOUT_S) as response:
            async for line in response.content:  # aiohttp bounds the length of a line
                event = json.loads(line)
                if event["type"] == "ERROR":
                    raise KubeError(event["object"]["code"], event["object"]["message"])
                yield event["type"], event["object"]

    @asynccontextmanager
    async def _response(
        self, method: str, path: str, body: Object | None, query: Mapping[str, str], timeout_s: float
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Yield a successful response. The timeout includes the reading of its body."""
        url = f"/{_GROUPS[path.partition('/')[0]]}/namespaces/{self.namespace}/{path}"
        try:
            request = await self._api.param_serialize(
                method, url, query_params=list(query.items()), body=body, auth_settings=["BearerToken"]
            )
            async with (await self._api.call_api(*request, _request_timeout=timeout_s)).response as response:
                if not response.ok:
                    is_json = response.content_type == "application/json"
                    message = (await response.json()).get("message") if is_json else None
                    raise KubeError(response.status, message or f"{method} {url}: {response.status}")
                yield response
        except (aiohttp.ClientError, HttpProcessingError, config.ConfigException, OSError, ValueError) as error:
            reason = "timed out" if isinstance(error, TimeoutError) else str(error) or "connection lost"
            raise KubeError(0, f"{method} {url}: {reason}") from error


@asynccontextmanager
async def connected() -> AsyncIterator[Kube]:
    """Connect with ``$KUBECONFIG`` or the pod's ServiceAccount. Raises KubeError if neither is available."""
    settings = client.Configuration()
    try:
        if "KUBERNETES_SERVICE_HOST" in os.environ and "KUBECONFIG" not in os.environ:
            config.load_incluster_config(settings)
            namespace = _NAMESPACE_FILE.read_text(encoding="utf-8").strip()  # noqa: ASYNC240  # on tmpfs
        else:
            loader = await config.load_kube_config(
                os.environ.get("KUBECONFIG"), client_configuration=settings, persist_config=False
            )
            namespace = loader.current_context["context"].get("namespace", "default")
        settings.client_session_kwargs = {"trust_env": False}  # the API server is never behind the environment's proxy
        api = client.ApiClient(settings)
    except (config.ConfigException, OSError, ValueError) as error:
        raise KubeError(0, f"expected a pod with a ServiceAccount's token, or $KUBECONFIG; got: {error}") from error
    async with api:
        yield Kube(api, namespace)
