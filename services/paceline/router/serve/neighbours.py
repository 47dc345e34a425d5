"""Asks the trace collector and the autoscaler how they are, for ``paceline status``, which may not reach them."""

import asyncio
from dataclasses import asdict
from typing import Any

import httpx

from paceline.common.config.router import RouterConfig
from paceline.common.types.errors import reason_of
from paceline.telemetry.export_status import check_export

AUTOSCALER_TIMEOUT_S = 2.0


async def neighbour_status(config: RouterConfig, metrics_token: str) -> dict[str, Any]:
    """The keys are those of ``/internal/neighbours``. Without ``autoscaler_url``, `autoscaler` is None."""
    traces, autoscaler = await asyncio.gather(
        asyncio.to_thread(check_export, config.telemetry), _autoscaler_status(config.autoscaler_url, metrics_token)
    )
    return {"traces": asdict(traces), "autoscaler": autoscaler}


async def _autoscaler_status(url: str, token: str) -> dict[str, Any] | None:
    """Only the leader has a decision, so all replicas are asked."""
    if not url:
        return None
    try:
        parsed = httpx.URL(url)
        async with asyncio.timeout(AUTOSCALER_TIMEOUT_S):
            records = await asyncio.get_running_loop().getaddrinfo(parsed.host, parsed.port)
    except (OSError, httpx.InvalidURL) as error:
        return {"problem": f"{url}: {reason_of(error)}"}
    hosts = sorted({str(address[0]) for *_, address in records})
    replies = await asyncio.gather(*(_ask(parsed.copy_with(host=host, path="/status"), token) for host in hosts))
    return max(replies, key=lambda reply: ("summary" in reply, "problem" not in reply))


async def _ask(url: httpx.URL, token: str) -> dict[str, Any]:
    headers = {"authorization": f"Bearer {token}"} if token else {}
    try:
        # The URL has no TLS, and loading the authorities would block the router's event loop.
        client = httpx.AsyncClient(verify=False, trust_env=False)  # noqa: S501
        async with client, asyncio.timeout(AUTOSCALER_TIMEOUT_S):
            return dict((await client.get(url, headers=headers)).raise_for_status().json())
    except httpx.HTTPStatusError as error:
        problem = f"HTTP status {error.response.status_code}"
    except httpx.HTTPError, TimeoutError:
        problem = "no answer"
    except ValueError, TypeError:
        problem = "the server is not an autoscaler"
    return {"problem": f"{url}: {problem}"}
