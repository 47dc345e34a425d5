"""Posts guardrail alerts. A webhook's URL often contains its secret, so the URL is never logged."""

import asyncio
import json
import logging
import ssl
from collections.abc import Mapping
from contextvars import ContextVar

import httpx

log = logging.getLogger(__name__)

TIMEOUT_S = 5.0  # for a whole attempt, including redirects
MAX_REQUESTS = 10  # per attempt, including redirects

_posting = ContextVar("posting", default=False)
logging.getLogger("httpx").addFilter(lambda _: not _posting.get())  # httpx logs each request's URL at INFO


def webhook_client() -> httpx.AsyncClient:
    """Create a client that trusts the system's CAs and ignores proxy variables. Loading the CAs blocks."""
    return httpx.AsyncClient(verify=ssl.create_default_context(), trust_env=False, timeout=TIMEOUT_S)


async def post_alert(client: httpx.AsyncClient, url: str, alert: Mapping[str, object]) -> bool:
    """Make one attempt and return whether the webhook accepted the alert."""
    token = _posting.set(True)
    try:
        async with asyncio.timeout(TIMEOUT_S):
            status = await _post(client, url, json.dumps(alert))  # httpx's own encoder rejects inf and NaN
    except Exception as error:  # noqa: BLE001  # a malformed URL raises more than httpx.HTTPError
        log.warning("webhook delivery failed: %s", type(error).__name__)  # the error's text may contain the URL
        return False
    finally:
        _posting.reset(token)
    if status >= 400:
        log.warning("webhook delivery failed: HTTP %d", status)
    return status < 400


async def _post(client: httpx.AsyncClient, url: str, body: str) -> int:
    """Return the final status without reading any response body, as ``follow_redirects`` would, unbounded."""
    request = client.build_request("POST", url, content=body, headers={"content-type": "application/json"})
    for _ in range(MAX_REQUESTS):
        response = await client.send(request, stream=True)
        await response.aclose()
        if response.next_request is None:
            return response.status_code
        request = response.next_request
    raise httpx.TooManyRedirects("too many redirects")
