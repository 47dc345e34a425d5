"""The configuration of an overloaded service, and what an operator can see of it."""

import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx

from tests.support.http_clients import plain_http_client
from tests.support.waiting import until

MODEL = "fake:step_ms=50,eos=0"  # of both model ids, so that a fallback gives the same text
PRIMARY = "scarce"
FALLBACK = "spare"
ROUTE = "either"
VERIFIER_SESSIONS = 2
FIRST_TOKEN_TIMEOUT_S = 0.5
TARGETS = {"target_ttft_ms": 2000, "target_itl_ms": 1000, "queue_timeout_s": 5}
ROUTES = {
    "version": "overload",
    "routes": {ROUTE: {"model": PRIMARY, "fallbacks": [FALLBACK], "first_token_timeout_s": FIRST_TOKEN_TIMEOUT_S}},
}

TENANT = "crowd"
API_KEY = "pk-overload-0123456789-crowd"
ADMIN_KEY = "pk-overload-0123456789-operator"
TOKEN_BUDGET = 1_500_000  # more than a run uses, and less than one request can ask for
MAX_WAITING = 8


def keys() -> dict[str, Any]:
    return {
        API_KEY: {"tenant": TENANT, "tokens_per_month": TOKEN_BUDGET, "max_waiting": MAX_WAITING},
        ADMIN_KEY: {"tenant": "operator", "admin": True},
    }


def bearer(key: str) -> dict[str, str]:
    return {"authorization": f"Bearer {key}"}


def write_private(path: Path, content: object) -> None:
    """Replace the file in one step, because a router may be reloading it."""
    temporary = path.with_suffix(".new")
    temporary.touch(0o600)
    temporary.write_text(json.dumps(content))
    temporary.replace(path)


@dataclass(frozen=True, slots=True)
class Service:
    """One router, whose replicas share these ports."""

    grpc_address: str
    http_url: str
    keys_file: Path
    num_replicas: int = 1
    num_primary_verifiers: int = 1

    @asynccontextmanager
    async def replicas(self) -> AsyncIterator[list[httpx.AsyncClient]]:
        """Yield an admin's connection to each replica. The kernel assigns connections at random."""
        by_pid: dict[int, httpx.AsyncClient] = {}
        async with AsyncExitStack() as stack:

            async def reached_all() -> bool:
                client = await stack.enter_async_context(plain_http_client(self.http_url))
                client.headers.update(bearer(ADMIN_KEY))
                by_pid[(await status_of(client))["pid"]] = client
                return len(by_pid) == self.num_replicas

            await until(reached_all, "a connection to every replica")
            yield list(by_pid.values())

    async def stats(self) -> list[dict[str, Any]]:
        async with self.replicas() as replicas:
            return [(await status_of(replica))["stats"] for replica in replicas]

    async def num_waiting(self) -> int:
        return sum(stats["waiting"] for stats in await self.stats())


async def status_of(replica: httpx.AsyncClient) -> dict[str, Any]:
    return (await replica.get("/internal/status")).raise_for_status().json()
