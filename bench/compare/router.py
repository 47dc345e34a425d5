"""The router's cost per streamed token, in front of a fake model."""

import itertools
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from paceline_client import AsyncClient, Speculation

from bench.compare.cluster import Connection, connect
from bench.compare.trials import Measure
from bench.lib import stats
from bench.lib.usage import usage

MODEL = "fake:step_ms=1,eos=0"
NUM_STREAMS = 4
OUTPUT_TOKENS = 16
_FREE_KEY = "pk-without-limits"
_LIMITED_KEY = "pk-with-limits"  # its limits are counted, but never reached
_KEYS_FILE = f"""
{_FREE_KEY}: {{tenant: bench-free}}
{_LIMITED_KEY}: {{tenant: bench-limited, tokens_per_minute: 1000000000, tokens_per_day: 1000000000000}}
"""
_PLAIN = Speculation(mode="off")
_LOCKSTEP = Speculation(mode="fixed", max_draft_tokens=4, drafter="ngram")

Request = Callable[[int], Awaitable[None]]  # takes a seed


class _Loads:
    def __init__(self, connection: Connection, client: AsyncClient) -> None:
        self._connection = connection
        self._client = client
        self._replica_pids = [connection.cluster.router_replica().pid]
        self._seeds = itertools.count()  # a repeated request would be drafted from its earlier response

    def measures(self) -> dict[str, Measure]:
        requests: dict[str, Request] = {
            "HTTP completions": self._completion,
            "HTTP chat with tenant limits": self._limited_chat,
            "gRPC without speculation": partial(self._grpc, _PLAIN),
            "gRPC with a draft in every round": partial(self._grpc, _LOCKSTEP),
        }
        cpu = {f"CPU time per token, {name}": partial(self._cpu_s, request) for name, request in requests.items()}
        return {**cpu, "wall time per token of one request": self._wall_s}

    def _cpu_s(self, request: Request, _turn: int) -> float:
        before = usage(self._replica_pids)
        self._connection.run(map(request, itertools.islice(self._seeds, NUM_STREAMS)))
        spent = (usage(self._replica_pids) - before).spent
        return spent.cpu_ms / 1e3 / (NUM_STREAMS * OUTPUT_TOKENS)

    def _wall_s(self, _turn: int) -> float:
        """A needless wait takes no CPU time."""
        return stats.timed(lambda: self._connection.run([self._grpc(_LOCKSTEP, next(self._seeds))])) / OUTPUT_TOKENS

    async def _completion(self, seed: int) -> None:
        body = {"prompt": f"{seed} ", "seed": seed, "max_tokens": OUTPUT_TOKENS}
        await self._connection.stream("/v1/completions", body, _FREE_KEY)

    async def _limited_chat(self, seed: int) -> None:
        body = {"messages": [{"role": "user", "content": f"{seed} "}], "seed": seed, "max_tokens": OUTPUT_TOKENS}
        await self._connection.stream("/v1/chat/completions", body, _LIMITED_KEY)

    async def _grpc(self, speculation: Speculation, seed: int) -> None:
        request = self._client.stream(f"{seed} ", seed=seed, max_tokens=OUTPUT_TOKENS, speculation=speculation)
        async with request as stream:
            await stream.result()


@contextmanager
def start(checkout: Path) -> Iterator[dict[str, Measure]]:
    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as keys:
        print(_KEYS_FILE, file=keys, flush=True)
        with connect(checkout, [f"--model={MODEL}", f"--set=router.api_keys_file={keys.name}"]) as connection:
            client = AsyncClient(connection.cluster.addresses["grpc"], api_key=_FREE_KEY)
            try:
                yield _Loads(connection, client).measures()
            finally:
                connection.run([client.close()])
