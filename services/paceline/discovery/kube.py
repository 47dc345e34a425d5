"""A plain JSON client for the Kubernetes API. The ``kubernetes`` package finds the server and refreshes credentials.

Its typed models are avoided because they reject valid responses, such as a slice with null endpoints.
"""

import asyncio
import json
import logging
import os
import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from http import HTTPStatus
from pathlib import Path
from typing import Any

import httpx
from kubernetes.aio import client, config

from paceline.types.errors import Unavailable

TIMEOUT_S = 10.0
WATCH_TIMEOUT_S = 60  # watches are restarted, because a silently dead connection would block forever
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
    """A failed API request. ``status`` is the HTTP status, or 0 if there was no response."""

    def __init__(self, status: int, message: str) -> None:
        self.status = status
        hint = "; the pod's ServiceAccount needs a Role that allows it" if status == HTTPStatus.FORBIDDEN else ""
        super().__init__(f"Kubernetes: {message}{hint}")


class Kube:
    """A client for one namespace. Paths start with a resource, as in ``deployments/NAME/scale``. Raises KubeError."""

    def __init__(self, http: httpx.AsyncClient, settings: Any, namespace: str) -> None:
        self._http = http
        self._settings = settings
        self.namespace = namespace

    async def call(self, method: str, path: str, body: Object | None = None, **query: str) -> Object:
        """Send a request and return the JSON response within TIMEOUT_S."""
        deadline = asyncio.get_running_loop().time() + TIMEOUT_S
        async with self._response(method, path, body, query, deadline) as response, asyncio.timeout_at(deadline):
            return dict(json.loads(await response.aread()))

    async def watch(self, path: str, version: str, **query: str) -> AsyncGenerator[tuple[str, Object]]:
        """Yield the type and object of each event after a resource version, until the server ends the watch."""
        query |= {"watch": "true", "allowWatchBookmarks": "true"}
        query |= {"resourceVersion": version, "timeoutSeconds": str(WATCH_TIMEOUT_S)}
        deadline = asyncio.get_running_loop().time() + WATCH_TIMEOUT_S + TIMEOUT_S
        async with self._response("GET", path, None, query, deadline) as response:
            chunks = response.aiter_bytes()  # aiter_lines has no size limit, and also splits at U+2028
            rest = b""
            while True:
                async with asyncio.timeout_at(deadline):  # must not span a yield, or it would cancel the consumer
                    chunk = await anext(chunks, None)
                if chunk is None:
                    return
                *lines, rest = (rest + chunk).split(b"\n")
                if len(rest) > MAX_EVENT_BYTES:
                    raise KubeError(0, f"a watch event exceeds {MAX_EVENT_BYTES} bytes")
                for event in map(json.loads, filter(None, lines)):
                    if event["type"] == "ERROR":
                        raise KubeError(event["object"]["code"], event["object"]["message"])
                    yield event["type"], event["object"]

    @asynccontextmanager
    async def _response(
        self, method: str, path: str, body: Object | None, query: Mapping[str, str], deadline: float
    ) -> AsyncIterator[httpx.Response]:
        """Yield a successful response whose headers arrived by the deadline. The caller bounds the read of its body."""
        url = f"/{_GROUPS[path.partition('/')[0]]}/namespaces/{self.namespace}/{path}"
        try:
            async with AsyncExitStack() as stack:
                async with asyncio.timeout_at(deadline):
                    credentials = await self._settings.auth_settings()  # reloads a rotated token
                    headers = {auth["key"]: auth["value"].strip() for auth in credentials.values() if auth["value"]}
                    extensions = {"sni_hostname": self._settings.tls_server_name}
                    response = await stack.enter_async_context(
                        self._http.stream(method, url, params=query, json=body, headers=headers, extensions=extensions)
                    )
                    if not response.is_success:
                        is_json = response.headers.get("content-type", "").startswith("application/json")
                        message = json.loads(await response.aread()).get("message") if is_json else None
                        raise KubeError(response.status_code, message or f"{method} {url}: {response.status_code}")
                yield response
        except httpx.LocalProtocolError:  # its message would quote the token
            raise KubeError(0, f"{method} {url}: the token is not a valid header value") from None
        except (httpx.HTTPError, httpx.InvalidURL, config.ConfigException, OSError, ValueError) as error:
            reason = str(error) or ("timed out" if isinstance(error, TimeoutError) else "connection lost")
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
        # The deadlines in Kube bound whole requests, whereas httpx's timeouts apply to each read.
        http = httpx.AsyncClient(
            base_url=settings.host,
            verify=_tls_context(settings),
            proxy=settings.proxy,
            timeout=None,  # noqa: S113
            trust_env=False,
        )
    except (config.ConfigException, httpx.InvalidURL, OSError, ValueError) as error:
        raise KubeError(0, f"expected a pod with a ServiceAccount's token, or $KUBECONFIG; got: {error}") from error
    logging.getLogger("httpx").setLevel(logging.WARNING)  # it logs every request at INFO
    async with http:
        yield Kube(http, settings, namespace)


def _tls_context(settings: Any) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=settings.ssl_ca_cert)
    if settings.cert_file:
        context.load_cert_chain(settings.cert_file, settings.key_file)
    if not settings.verify_ssl:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context
