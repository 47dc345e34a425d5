"""Clients that ask a cluster while its Redis is broken in one way after the other."""

from __future__ import annotations

import asyncio
import random
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import cycle, pairwise
from typing import Any

from paceline.local.cluster import LocalCluster
from paceline.runtime.trust import Trust
from paceline.v1 import verifier_pb2 as pb
from paceline.v1.verifier_pb2_grpc import VerifierServiceStub
from paceline_client import AsyncClient, GenerateOptions, Speculation

from bench.lib.arguments import prompts
from tests.acceptance.cache_faults.faults import Fault, Victim
from tests.acceptance.chaos.riders import Answer, End, Rider, over_sdk
from tests.e2e.answers import drafted_by, options_of

QUESTIONS = 2
"""Of each client, by turns: all of them together have no room in a verifier."""
TOKENS = 24
DEADLINE_S = 900.0
"""Of an answer: a machine that others use may take its time, and an answer that is lost never comes."""
NOTICED_S = 60.0
"""How soon a fault must show in the counters."""
KINDS = (Speculation("off"), drafted_by("ngram"), Speculation())


@dataclass(slots=True)
class Stream:
    """A client that asks its questions by turns."""

    riders: list[Rider]

    async def learn(self) -> list[Answer]:
        """Ask each once, of a cluster that is right."""
        return [await rider.learn() for rider in self.riders]

    async def ride(self, until: Callable[[], bool]) -> None:
        """Ask again and again until told to stop."""
        for rider in cycle(self.riders):
            if until():
                return
            await rider.once()


@dataclass(frozen=True, slots=True)
class Phase:
    """A time, the answers that were under way in it, and what the verifiers counted of Redis meanwhile."""

    name: str
    answers: Sequence[Answer] = field(repr=False)
    counts: Mapping[str, int] = field(default_factory=dict)

    @property
    def first_s(self) -> float:
        """Until the first token came, at the median."""
        return statistics.median(each.moments[1] - each.moments[0] for each in self._begun)

    @property
    def gap_s(self) -> float:
        """The longest time between one token and the next."""
        return max(end - start for each in self._begun for start, end in pairwise(each.moments[1:]))

    @property
    def _begun(self) -> list[Answer]:
        return [each for each in self.answers if len(each.moments) > 2]

    def __str__(self) -> str:
        ends = [answer.end for answer in self.answers]
        counted = ", ".join(f"{count} {what}" for what, count in self.counts.items() if count)
        return (
            f"{self.name:18}{len(ends):8}{ends.count(End.LOST):6}{ends.count(End.DIFFERENT):11}"
            f"{1e3 * self.first_s:17.0f}{1e3 * self.gap_s:17.0f}   {counted}"
        )


def questions(streams: int, characters: int) -> list[list[tuple[str, GenerateOptions]]]:
    """For each client its own: texts of which no two share a beginning, greedy and sampled."""
    known = [prompt for kind in prompts().values() for prompt in kind]
    texts = [" ".join(random.Random(n).sample(known, len(known)))[:characters] for n in range(QUESTIONS * streams)]
    samplings = ("greedy", "sampled")
    asked: list[tuple[str, GenerateOptions]] = [
        (text, {**options_of(samplings[n % 2], KINDS[n % 3], TOKENS), "timeout": DEADLINE_S})
        for n, text in enumerate(texts)
    ]
    return [asked[start : start + QUESTIONS] for start in range(0, len(asked), QUESTIONS)]


def streams_of(
    client: AsyncClient, asked: Iterable[Sequence[tuple[str, GenerateOptions]]], before: Sequence[Stream] = ()
) -> list[Stream]:
    """Clients of a cluster, which expect what others learnt before."""
    made = [
        Stream([Rider(f"{text[:30]!r}…", over_sdk(client, text, options)) for text, options in each]) for each in asked
    ]
    for stream, known in zip(made, before, strict=False):
        for rider, learnt in zip(stream.riders, known.riders, strict=True):
            rider.expected = learnt.expected
    return made


async def counted(cluster: LocalCluster) -> Counter[str]:
    """What became of blocks that verifiers wanted to keep in Redis or read from there, of all of them together."""
    trust, total = Trust.load(cluster.cluster_token_file), Counter[str]()
    for address in cluster.verifiers:
        async with trust.channel(address) as channel:
            stub: Any = VerifierServiceStub(channel)  # type: ignore[no-untyped-call]
            described = await stub.DescribeCache(pb.DescribeCacheRequest(), timeout=NOTICED_S)
        for tier in described.tiers:
            if tier.name == "redis":
                total.update(tier.counters)
    return total


async def ordeal(
    cluster: LocalCluster, streams: Sequence[Stream], victim: Victim, faults: Sequence[Fault], seconds: float
) -> list[Phase]:
    """Have clients ask while all is well and while each fault lasts, with calm between them.

    A fault lasts for so many seconds, and until the verifiers have counted something of it.
    """
    spans: list[tuple[str, float, float, Mapping[str, int]]] = []

    async def last(name: str, *counters: str) -> None:
        """Some time, which is over when one of the counters has grown."""
        began, before, pause_s = time.monotonic(), await counted(cluster), seconds
        while True:
            await asyncio.sleep(pause_s)
            now = await counted(cluster)
            if not counters or any(map((now - before).get, counters)) or time.monotonic() > began + NOTICED_S:
                break
            pause_s = seconds / 10
        spans.append((name, began, time.monotonic(), now - before))

    async def strike() -> None:
        await last("cold")
        await last("warm", "read")
        for fault in faults:
            async with fault.harm(victim):
                await last(fault.name, *fault.counters)
            await asyncio.sleep(seconds / 4)  # so that blocks come back

    striking = asyncio.ensure_future(strike())
    await asyncio.gather(striking, *(stream.ride(striking.done) for stream in streams))
    answers = [answer for stream in streams for rider in stream.riders for answer in rider.answers]
    return [
        Phase(name, [each for each in answers if each.under_way(began, ended)], counts)
        for name, began, ended, counts in spans
    ]
