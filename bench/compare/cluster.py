"""A checkout's cluster, with clients that stay connected between samples."""

import asyncio
import tempfile
from collections.abc import Awaitable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx

from bench.lib.checkout import RunningCluster, paceline_up

_TIMEOUT_S = 120.0


class Connection:
    def __init__(self, cluster: RunningCluster, runner: asyncio.Runner) -> None:
        self.cluster = cluster
        self.http = httpx.AsyncClient(base_url=cluster.addresses["http"], timeout=_TIMEOUT_S, trust_env=False)
        self._runner = runner

    def run(self, requests: Iterable[Awaitable[object]]) -> None:
        """Run the requests concurrently."""

        async def gather() -> None:
            async with asyncio.timeout(_TIMEOUT_S):
                await asyncio.gather(*requests)

        self._runner.run(gather())

    async def stream(self, path: str, body: Mapping[str, object], key: str = "none") -> None:
        """Raises RuntimeError if the request fails, which would otherwise look fast."""
        response = await self.http.post(path, json={**body, "stream": True}, headers={"authorization": f"Bearer {key}"})
        if not response.text.endswith("[DONE]\n\n"):
            raise RuntimeError(f"a request failed: {response.text[-300:]}")


@contextmanager
def connect(checkout: Path, options: Sequence[str]) -> Iterator[Connection]:
    """Start ``paceline up`` with an empty disk cache."""
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="paceline-compare-"))
        cluster = stack.enter_context(paceline_up(checkout, [*options, f"--set=cache.folder={folder}"]))
        connection = Connection(cluster, stack.enter_context(asyncio.Runner()))
        stack.callback(lambda: connection.run([connection.http.aclose()]))
        yield connection
