"""Times whole requests, and compares settings in turn."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from paceline_client import AsyncClient, Generation

from bench.lib import stats
from bench.lib.usage import usages
from bench.serving.pace.clusters import Endpoint

SAMPLE_TIMEOUT_S = 300.0
Request = Mapping[str, Any]  # the arguments of ``AsyncClient.generate``
Load = Sequence[Sequence[Request]]  # concurrent clients, each of which sends its requests one after another


@dataclass(frozen=True, slots=True)
class Sample:
    seconds: float
    outputs: Sequence[tuple[int, ...]]
    num_accepted: int  # draft tokens
    cpu_s: Mapping[str, float]  # by process

    @property
    def num_tokens(self) -> int:
        return sum(map(len, self.outputs))


Setting = Callable[[Load, bool], Awaitable[Sample]]  # the flag selects streaming


class Figures(NamedTuple):
    unstreamed: Sequence[float]
    streamed: float


def tokens_per_s(sample: Sample) -> float:
    return sample.num_tokens / sample.seconds


async def take_sample(endpoint: Endpoint, load: Load, streamed: bool = False) -> Sample:
    async with asyncio.timeout(SAMPLE_TIMEOUT_S), AsyncClient(endpoint.address) as client:

        async def generate(request: Request) -> Generation:
            if not streamed:
                return await client.generate(**request)
            async with client.stream(**request) as stream:
                return await stream.result()

        async def send(requests: Sequence[Request]) -> list[Generation]:
            return [await generate(request) for request in requests]

        await client.models()  # connects
        before = usages(endpoint.pids)
        started, started_cpu_s = time.perf_counter(), time.process_time()
        by_client = await asyncio.gather(*map(send, load))
        seconds, client_cpu_s = time.perf_counter() - started, time.process_time() - started_cpu_s
        after = usages(endpoint.pids)
    responses = [response for responses in by_client for response in responses]
    return Sample(
        seconds,
        [response.token_ids for response in responses],
        sum(response.speculation.accepted_tokens for response in responses),
        {name: (after[name] - before[name]).spent.cpu_ms / 1e3 for name in after} | {"client": client_cpu_s},
    )


async def measure_in_turn(
    label: str, settings: Mapping[str, Setting], loads: Sequence[Load], figure: Callable[[Sample], float]
) -> dict[str, Figures]:
    """Run each load with every setting in alternating order, and print the figures. The last load is streamed."""
    samples: dict[str, list[Sample]] = {name: [] for name in settings}
    for index, load in enumerate(loads):
        for name in stats.alternating(index, settings):
            samples[name].append(await settings[name](load, index == len(loads) - 1))
    print(f"\n{label}")
    figures = {}
    for name, (*unstreamed, streamed) in samples.items():
        print(f"  {name}: {_describe(unstreamed, figure)}")
        print(f"  {name}, streamed: {_describe([streamed], figure)}", flush=True)
        figures[name] = Figures([figure(sample) for sample in unstreamed], figure(streamed))
    return figures


def _describe(samples: Sequence[Sample], figure: Callable[[Sample], float]) -> str:
    num_tokens = sum(sample.num_tokens for sample in samples)
    accepted = sum(sample.num_accepted for sample in samples) / num_tokens
    cpu_s = {name: sum(sample.cpu_s[name] for sample in samples) for name in samples[0].cpu_s}
    cpu = ", ".join(f"{name} {1e6 * seconds / num_tokens:.0f}" for name, seconds in cpu_s.items())
    values = " ".join(f"{figure(sample):.3g}" for sample in samples)
    return f"{values}; {accepted:.1%} of tokens from drafts; CPU µs per token: {cpu}"


def judge(name: str, figures: Figures, bar: float) -> bool:
    """Judge the median. It is shown with the range, and marked inconclusive if samples fall on both sides."""
    values = figures.unstreamed
    estimate = stats.Interval(statistics.median(values), min(values), max(values))
    return stats.at_least(f"{name}, median [range] of {len(values)},", estimate, bar)


def judge_ratio(name: str, ours: Figures, reference: Figures, bar: float) -> bool:
    pairs = zip(ours.unstreamed, reference.unstreamed, strict=True)
    ratios = Figures([a / b for a, b in pairs], ours.streamed / reference.streamed)
    print(f"  {name}, streamed: {ratios.streamed:.3g}")
    return judge(name, ratios, bar)
