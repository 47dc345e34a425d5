"""What the drafter ``continuation`` gains where requests come again, as agents' do, and costs where they don't.

An agent asks the same long template over and over, with a name and some numbers changed. Each request is answered plain
and with drafts from earlier answers, in turn, by one session at a time, greedy; its prompt's pages are there already.

- **Exact repeats**: a request that was answered before. At least 3 times the tokens per second of plain decoding.
- **Near repeats**: the template was answered before, with other values. At least 1.5 times.
- **Text never seen before**: nothing to draft from. At least 0.98 of plain decoding's tokens per CPU second, of all
  processes together.

And no token may differ.
"""

from __future__ import annotations

import asyncio
import sys
from argparse import Namespace
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from paceline.local.cluster import LocalCluster
from paceline.local.spec import NO_MODEL, ClusterSpec
from paceline_client import AsyncClient, Speculation

from bench.lib import stats
from bench.lib.arguments import LONG_DRAFT_DEADLINE, mixed, parser
from bench.lib.progress import progress
from bench.lib.report import benchmark_run
from bench.lib.usage import processes, usages

PLAIN = Speculation("off")
DRAFTED = Speculation("auto", 32, "continuation")
EXACT_BAR, NEAR_BAR, UNSEEN_BAR = 3.0, 1.5, 0.98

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


@dataclass(slots=True)
class Side:
    """What was seen one way, request by request."""

    speeds: list[float] = field(default_factory=list)  # tokens per second
    costs: list[float] = field(default_factory=list)  # CPU milliseconds per token, of all processes
    steps: list[float] = field(default_factory=list)  # tokens per target step


class Bench:
    """One cluster, asked both ways."""

    def __init__(self, cluster: LocalCluster, client: AsyncClient, tokens: int) -> None:
        self._client, self._tokens = client, tokens
        self._pids = processes(cluster)
        self.compared = self.differing = 0

    async def learn(self, texts: Sequence[str]) -> None:
        """Have requests answered, and their answers kept."""
        for text in texts:
            await self._answer(text, DRAFTED, Side())

    async def pairs(self, label: str, texts: Sequence[str]) -> tuple[Side, Side]:
        """Each text plain and with drafts, in turn; a first token computes the prompt for both."""
        plain, drafted = Side(), Side()
        with progress(label, len(texts)) as done:
            for number, text in enumerate(texts):
                await self._client.generate(messages=_asked(text), max_tokens=1, speculation=PLAIN)
                both = [(PLAIN, plain), (DRAFTED, drafted)]
                first, second = [
                    await self._answer(text, *way) for way in (both if number % 2 == 0 else reversed(both))
                ]
                self.compared += len(first)
                self.differing += first != second
                done()
        ratio = stats.spread([mine / other for mine, other in zip(drafted.speeds, plain.speeds, strict=True)])
        print(f"{label}: {ratio} times plain decoding's tokens/s, {stats.spread(drafted.steps)} tokens a target step")
        return plain, drafted

    async def _answer(self, text: str, speculation: Speculation, side: Side) -> tuple[int, ...]:
        loop = asyncio.get_running_loop()
        before, began = usages(self._pids), loop.time()
        out = await self._client.generate(
            messages=_asked(text), temperature=0.0, max_tokens=self._tokens, speculation=speculation
        )
        seconds = loop.time() - began
        spent = sum((after - before[name]).spent.cpu_ms for name, after in usages(self._pids).items())
        count = len(out.token_ids)
        side.speeds.append(count / seconds)
        side.costs.append(spent / count)
        side.steps.append(count / out.speculation.rounds)
        return tuple(out.token_ids)


def _asked(text: str) -> list[dict[str, str]]:
    return [{"role": "user", "content": text}]


def requests(count: int) -> Iterator[str]:
    """So many orders in the template, each another one."""
    for number in range(count):
        order = ORDERS[number % len(ORDERS)]
        yield TEMPLATE.format(order.replace("parcel ", f"parcel {number // len(ORDERS) or ''}"))


async def measure(arguments: Namespace) -> bool:
    spec = ClusterSpec(
        model=arguments.model, drafter_checkpoint=NO_MODEL, threads=arguments.threads, settings=(LONG_DRAFT_DEADLINE,)
    )
    count = arguments.requests
    async with LocalCluster(spec) as cluster, AsyncClient(cluster.grpc_address) as client:
        bench = Bench(cluster, client, arguments.tokens)
        unseen = await bench.pairs("never seen before", mixed(arguments.unseen))
        first, *others = requests(count + 1)
        await bench.learn([first])
        near = await bench.pairs("near repeats", others)
        exact = await bench.pairs("exact repeats", others)
    plain, drafted = unseen
    met = stats.at_least("exact repeats over plain decoding", stats.ratio(exact[1].speeds, exact[0].speeds), EXACT_BAR)
    met &= stats.at_least("near repeats over plain decoding", stats.ratio(near[1].speeds, near[0].speeds), NEAR_BAR)
    cost = stats.ratio(plain.costs, drafted.costs)
    met &= stats.at_least("never seen before, tokens per CPU second over plain decoding's", cost, UNSEEN_BAR)
    same = bench.compared > 0 and bench.differing == 0
    print(f"bar: answers that differ from plain decoding: {bench.differing} of {bench.compared} tokens compared "
          f"{'met' if same else 'MISSED'}")  # fmt: skip
    return met and same


def main() -> int:
    options = parser(__doc__)
    options.add_argument("--tokens", type=int, default=128, help="tokens per answer (default: %(default)s)")
    options.add_argument("--requests", type=int, default=6, help="of the template, 5 or more (default: %(default)s)")
    options.add_argument("--unseen", type=int, default=12, help="other prompts, 5 or more (default: %(default)s)")
    with benchmark_run(options) as arguments:
        if min(arguments.requests, arguments.unseen) < stats.MIN_REPEATS:
            options.error(f"expected --requests and --unseen {stats.MIN_REPEATS} or more")
        met = asyncio.run(measure(arguments))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
