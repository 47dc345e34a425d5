"""Times whole requests, and compares settings in turn."""

import asyncio
import statistics
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass

import aiohttp
from paceline.engine.fake.meter import EngineWork, read_work

from bench.lib import stats
from bench.lib.usage import usages
from bench.serving.pace.clients import Answer, Connect, Request
from bench.serving.pace.clusters import WORKERS, Endpoint, meter_folder

SAMPLE_TIMEOUT_S = 300.0
Load = Sequence[Request]  # sent at once


@dataclass(frozen=True, slots=True)
class Sample:
    seconds: float
    answers: Sequence[Answer]
    counts: Counter[str]  # the router's counters, the verifiers' steps, and each engine's rows
    cpu_s: Mapping[str, float]  # by process; the workers' engines have entries of their own
    num_verifiers: int = 1

    @property
    def num_tokens(self) -> int:
        return sum(answer.num_tokens for answer in self.answers)


Setting = Callable[[Load], Awaitable[Sample]]
Figure = Callable[[Sample], float]


def tokens_per_s(sample: Sample) -> float:
    return sample.num_tokens / sample.seconds


def first_token_ms(sample: Sample) -> float:
    return 1e3 * statistics.median(answer.first_token_s for answer in sample.answers)


def cpu_ms_per_step(sample: Sample, *processes: str) -> float:
    return 1e3 * sum(sample.cpu_s[name] for name in processes) / sample.counts["steps"]


async def take_sample(connect: Connect, endpoint: Endpoint, load: Load) -> Sample:
    async with asyncio.timeout(SAMPLE_TIMEOUT_S), connect(endpoint) as send:
        earlier_counts = await _read_counts(endpoint)
        earlier_cpu_s = _read_cpu_s(endpoint)
        started, client_started_s = time.perf_counter(), time.process_time()
        responses = await asyncio.gather(*map(send, load))
        seconds, client_s = time.perf_counter() - started, time.process_time() - client_started_s
        cpu_s = {name: total - earlier_cpu_s[name] for name, total in _read_cpu_s(endpoint).items()}
        counts = await _read_counts(endpoint) - earlier_counts
    answers = [parse() for parse in responses]
    return Sample(seconds, answers, counts, cpu_s | {"client": client_s}, len(endpoint.pids["verifier"]))


def _total_work(pids: Sequence[int]) -> EngineWork:
    steps, rows, cpu_s = zip(*(read_work(meter_folder(), pid) for pid in pids), strict=True)
    return EngineWork(sum(steps), sum(rows), sum(cpu_s))


async def _read_counts(endpoint: Endpoint) -> Counter[str]:
    url = f"{endpoint.http_url}/internal/status"
    async with aiohttp.request("GET", url, raise_for_status=True) as response:
        counts: Counter[str] = Counter((await response.json())["stats"]["rounds"])
    work = {name: _total_work(endpoint.pids[name]) for name in WORKERS}
    counts.update(steps=work["verifier"].steps, verifier_rows=work["verifier"].rows, draft_rows=work["draft"].rows)
    return counts


def _read_cpu_s(endpoint: Endpoint) -> dict[str, float]:
    cpu_s = {name: usage.spent.cpu_ms / 1e3 for name, usage in usages(endpoint.pids).items()}
    for name in WORKERS:
        engine_s = _total_work(endpoint.pids[name]).cpu_s
        cpu_s[name] -= engine_s
        cpu_s[f"{name}'s engine"] = engine_s
    return cpu_s


async def measure_in_turn(
    label: str, settings: Mapping[str, Setting], loads: Sequence[Load]
) -> dict[str, list[Sample]]:
    """Run each load with every setting in alternating order, and describe the samples."""
    samples: dict[str, list[Sample]] = {name: [] for name in settings}
    for index, load in enumerate(loads):
        for name in stats.alternating(index, settings):
            samples[name].append(await settings[name](load))
    print(f"\n{label}")
    for name, taken in samples.items():
        _describe(name, taken)
    return samples


def _describe(name: str, samples: Sequence[Sample]) -> None:
    counts = sum((sample.counts for sample in samples), Counter[str]())
    rates = " ".join(f"{tokens_per_s(sample):.0f}" for sample in samples)
    first_token = stats.spread([first_token_ms(sample) for sample in samples])
    step_ms = 1e3 * sum(sample.num_verifiers * sample.seconds for sample in samples) / counts["steps"]
    print(f"  {name}: tokens/s {rates}; first token, ms {first_token}; ms per step {step_ms:.1f}")
    rounds = counts["rounds"]
    ahead = counts["ahead_hits"] + counts["ahead_misses"] + counts["ahead_absent"]
    print(
        f"    per round: accepted tokens {counts['accepted_tokens'] / rounds:.2f}, "
        f"target rows {counts['verifier_rows'] / rounds:.2f}, draft rows {counts['draft_rows'] / rounds:.2f}; "
        f"drafted ahead {ahead / rounds:.0%}, tree hits {counts['ahead_hits'] / max(1, ahead):.0%}, "
        f"no tree {counts['ahead_absent'] / max(1, ahead):.0%}"
    )
    cpu_ms = {part: statistics.median(cpu_ms_per_step(sample, part) for sample in samples) for part in samples[0].cpu_s}
    print("    CPU ms per step:", ", ".join(f"{part} {ms:.2f}" for part, ms in cpu_ms.items()), flush=True)


def ratios(figure: Figure, ours: Sequence[Sample], reference: Sequence[Sample]) -> list[float]:
    return [figure(a) / figure(b) for a, b in zip(ours, reference, strict=True)]


def judge(name: str, values: Sequence[float], bar: float | None) -> bool:
    """Judge the median, if there is a bar. It is marked inconclusive if samples fall on both sides."""
    estimate = stats.Interval(statistics.median(values), min(values), max(values))
    if bar is None:
        print(f"  {name}: {estimate}", flush=True)
        return True
    return stats.goal_at_least(f"{name}, median [range] of {len(values)},", estimate, bar)
