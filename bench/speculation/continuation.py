"""Measures the continuation drafter's speedup on repeated requests, and its overhead on new ones.

The workload imitates an agent that sends one long template many times, with different names and numbers. Each request
is decoded plainly and with drafts from earlier responses, in alternating order, with one stream and greedy decoding.
Its prompt is already in the prefix cache. The bars, relative to plain decoding:

- Exact repeats of an earlier request: at least 3 times the tokens/s.
- Near repeats, which fill the same template with other values: at least 1.5 times the tokens/s.
- Unseen prompts, with nothing to draft from: at least 0.98 times the tokens per CPU second, over all processes.
- No token may differ.
"""

import asyncio
import sys
from argparse import Namespace
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from paceline.local.cluster import LocalCluster
from paceline.local.spec import NO_MODEL, ClusterSpec
from paceline_client import AsyncClient, Speculation

from bench.lib import stats
from bench.lib.arguments import LONG_DRAFT_DEADLINE, SampleSize, mixed, parser
from bench.lib.progress import track
from bench.lib.report import benchmark_run
from bench.lib.usage import processes, usages
from bench.speculation.equality import EqualityCheck

PLAIN = Speculation(mode="off")
DRAFTED = Speculation(mode="auto", max_draft_tokens=32, drafter="continuation")
EXACT_BAR = 3.0
NEAR_BAR = 1.5
UNSEEN_BAR = 0.98

TEMPLATE = """You are the dispatch agent of a courier service. Write the confirmation for the order below.
Keep to the form of the example, word for word, and put in the values of the order.

Example order: customer Maria Lund, parcel 5512, from Bergen to Oslo, weight 3 kg, rider Jonas, price 18 euros.
Example confirmation:
Dear Maria Lund,
Thank you for your order. Your parcel 5512 is on its way from Bergen to Oslo.
- Weight: 3 kg
- Rider: Jonas
- Price: 18 euros
Our rider Jonas will call you before the parcel 5512 arrives. If nobody is at home, he leaves it with a neighbour.
Please keep this confirmation until the parcel has arrived.
Kind regards, your dispatch team

Order: {}
Confirmation:"""
ORDERS = (
    "customer Peter Hahn, parcel 7301, from Ulm to Bonn, weight 2 kg, rider Clara, price 14 euros.",
    "customer Anna Berg, parcel 8842, from Kiel to Jena, weight 5 kg, rider Martin, price 21 euros.",
    "customer Lucia Romano, parcel 1967, from Turin to Rome, weight 1 kg, rider Paolo, price 12 euros.",
    "customer John Smith, parcel 4420, from Leeds to York, weight 7 kg, rider Emma, price 25 euros.",
    "customer Eva Novak, parcel 3058, from Brno to Prague, weight 4 kg, rider Tomas, price 16 euros.",
    "customer Paul Martin, parcel 6275, from Lyon to Paris, weight 6 kg, rider Alice, price 23 euros.",
    "customer Ines Costa, parcel 9134, from Porto to Faro, weight 8 kg, rider Rui, price 28 euros.",
)


@dataclass(frozen=True, slots=True)
class Measurement:
    """One timed request."""

    token_ids: tuple[int, ...]
    tokens_per_second: float
    cpu_ms_per_token: float  # over all processes
    tokens_per_step: float


@dataclass(frozen=True, slots=True)
class Comparison:
    """Drafted decoding relative to plain decoding."""

    tokens_per_second: stats.Interval
    tokens_per_cpu_second: stats.Interval


class Bench:
    def __init__(self, cluster: LocalCluster, client: AsyncClient, max_tokens: int) -> None:
        self._client = client
        self._max_tokens = max_tokens
        self._pids = processes(cluster)
        self.equality = EqualityCheck()

    async def compare(self, label: str, texts: Sequence[str]) -> Comparison:
        """Decode each prompt plainly and with drafts, after a one-token request has put it in the prefix cache."""
        plain: list[Measurement] = []
        drafted: list[Measurement] = []
        sides = [(PLAIN, plain), (DRAFTED, drafted)]
        for index, text in enumerate(track(texts, label)):
            await self._client.generate(messages=_messages(text), max_tokens=1, speculation=PLAIN)
            for speculation, measurements in stats.alternating(index, sides):
                measurements.append(await self.complete(text, speculation))
            self.equality.compare(plain[-1].token_ids, drafted[-1].token_ids, f"{label}, request {index}")
        plain_rates = [request.tokens_per_second for request in plain]
        drafted_rates = [request.tokens_per_second for request in drafted]
        speedup = stats.spread([rate / base for rate, base in zip(drafted_rates, plain_rates, strict=True)])
        per_step = stats.spread([request.tokens_per_step for request in drafted])
        print(f"{label}: {speedup} times plain decoding's tokens/s, {per_step} tokens per target step", flush=True)
        return Comparison(
            tokens_per_second=stats.ratio(drafted_rates, plain_rates),
            tokens_per_cpu_second=stats.ratio(
                [request.cpu_ms_per_token for request in plain], [request.cpu_ms_per_token for request in drafted]
            ),
        )

    async def complete(self, text: str, speculation: Speculation) -> Measurement:
        loop = asyncio.get_running_loop()
        before = usages(self._pids)
        started = loop.time()
        generation = await self._client.generate(
            messages=_messages(text), temperature=0.0, max_tokens=self._max_tokens, speculation=speculation
        )
        seconds = loop.time() - started
        cpu_ms = sum((after - before[name]).spent.cpu_ms for name, after in usages(self._pids).items())
        num_tokens = len(generation.token_ids)
        return Measurement(
            token_ids=tuple(generation.token_ids),
            tokens_per_second=num_tokens / seconds,
            cpu_ms_per_token=cpu_ms / num_tokens,
            tokens_per_step=num_tokens / generation.speculation.rounds,
        )


def _messages(text: str) -> list[dict[str, str]]:
    return [{"role": "user", "content": text}]


def templated_prompts(count: int) -> Iterator[str]:
    """Fill the template with ``count`` distinct orders."""
    for index in range(count):
        order = ORDERS[index % len(ORDERS)]
        yield TEMPLATE.format(order.replace("parcel ", f"parcel {index // len(ORDERS) or ''}"))


async def measure(arguments: Namespace) -> bool:
    spec = ClusterSpec(
        model=arguments.model, drafter_checkpoint=NO_MODEL, threads=arguments.threads, settings=(LONG_DRAFT_DEADLINE,)
    )
    async with LocalCluster(spec) as cluster, AsyncClient(cluster.grpc_address) as client:
        bench = Bench(cluster, client, arguments.tokens)
        unseen = await bench.compare("unseen prompts", mixed(arguments.unseen))
        first, *others = templated_prompts(arguments.requests + 1)
        await bench.complete(first, DRAFTED)  # stores a response for the near repeats to draft from
        near = await bench.compare("near repeats", others)
        exact = await bench.compare("exact repeats", others)
    met = stats.goal_at_least("exact repeats relative to plain decoding", exact.tokens_per_second, EXACT_BAR)
    met &= stats.goal_at_least("near repeats relative to plain decoding", near.tokens_per_second, NEAR_BAR)
    name = "unseen prompts, tokens per CPU second relative to plain decoding's"
    met &= stats.goal_at_least(name, unseen.tokens_per_cpu_second, UNSEEN_BAR)
    return bench.equality.judge() and met


def main() -> int:
    options = parser(__doc__)
    for flag, default, text in (
        ("--tokens", SampleSize(128, quick=64), "output tokens per request"),
        ("--requests", SampleSize(6, quick=5), "requests that use the template, at least 5"),
        ("--unseen", SampleSize(12, quick=5), "unseen prompts, at least 5"),
    ):
        options.add_argument(flag, type=int, default=default, metavar="N", help=f"{text} (default: %(default)s)")
    with benchmark_run(options) as arguments:
        if min(arguments.requests, arguments.unseen) < stats.MIN_REPEATS:
            options.error(f"--requests and --unseen must be at least {stats.MIN_REPEATS}")
        met = asyncio.run(measure(arguments))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
