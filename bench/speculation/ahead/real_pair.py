"""The cases that run the real target and draft model."""

import asyncio
from argparse import Namespace
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace
from pathlib import Path

import httpx
from paceline.common.config.draft import DraftConfig
from paceline.common.config.router import RouterConfig
from paceline.common.runtime.machine.resources import available_cpus
from paceline.common.types.requests import Committed, Request, SamplingRequest, Started
from paceline.drafters.ahead.forest import MAX_DEPTH, MAX_PRIVATE_TOKENS, MAX_SPARE_LAG
from paceline.drafters.kv_cache import RESERVE_TOKENS
from paceline.engine.kv_cache.sizes import PAGE
from paceline.local.cluster import LocalWorkers
from paceline.local.spec import ClusterSpec
from paceline.router.router import Router
from paceline.telemetry import metrics
from paceline.telemetry.exposition import parse_samples

from bench.lib import stats
from bench.lib.harness import connected
from bench.speculation.ahead.comparison import (
    AHEAD,
    AUTO,
    Samples,
    Setting,
    decode,
    decode_all,
    judge_identical,
    judge_speedup,
    serial_settings,
)
from bench.speculation.pair import workload
from bench.speculation.pair.pairs import log_progress

SAMPLED_TEMPERATURE = 0.8
NUM_CANCELLED = 10
_SAMPLE_INTERVAL_S = 0.02
_RELEASE_TIMEOUT_S = 10.0


async def pinned(arguments: Namespace) -> bool:
    cpus = sorted(available_cpus())
    if len(cpus) < 2:
        return stats.bars({"two CPUs are available": False})
    script = str(Path(__file__).with_name("pin.py"))
    pins = {"verifier": cpus[0], "draft": cpus[-1]}
    commands = {service: (script, str(cpu), f"paceline.{service}") for service, cpu in pins.items()}
    spec = _spec(arguments, "draft.admin_port=0")
    async with _routers(replace(spec, threads=1, commands=commands), arguments) as (workers, default, serial):
        print("greedy")
        greedy = await decode_all(_requests(arguments), {AHEAD: Setting(default), **serial_settings(serial)})
        print(f"temperature {SAMPLED_TEMPERATURE}")
        settings = {AHEAD: Setting(default), **serial_settings(serial, ks=())}
        sampled = await decode_all(_requests(arguments, SAMPLED_TEMPERATURE), settings)
        speedup = stats.ratio(sampled[AHEAD].rates, sampled["serial, auto"].rates)
        print(f"speedup over serial, auto at temperature {SAMPLED_TEMPERATURE}: {speedup}")
        met = [
            stats.goal_at_least("hit rate, greedy", greedy[AHEAD].hit_rate, 0.7),
            stats.goal_at_least(f"hit rate at temperature {SAMPLED_TEMPERATURE}", sampled[AHEAD].hit_rate, 0.6),
            judge_speedup(greedy, "serial", 1.1),
            *(judge_identical(samples["serial, auto"].outputs, samples) for samples in (greedy, sampled)),
            await _check_memory(workers.processes["draft-0"].admin, default, _requests(arguments)[:NUM_CANCELLED]),
        ]
    return all(met)


async def shared(arguments: Namespace) -> bool:
    async with _routers(_spec(arguments), arguments) as (_, default, serial):
        samples = await decode_all(_requests(arguments), {AHEAD: Setting(default), **serial_settings(serial, ks=())})
    met = [
        stats.bars({"the router does not draft ahead on shared cores": samples[AHEAD].hit_rate is None}),
        judge_speedup(samples, "serial", 0.98),
        judge_identical(samples["serial, auto"].outputs, samples),
    ]
    return all(met)


def _spec(arguments: Namespace, *settings: str) -> ClusterSpec:
    return ClusterSpec(model=arguments.model, draft_model=arguments.draft_model, settings=(*settings, *arguments.set))


def _requests(arguments: Namespace, temperature: float = 0.0) -> list[Request]:
    prompts = workload.load(arguments.prompts, arguments.per_kind)
    return [_request(prompt, arguments.max_tokens, temperature) for prompt in prompts]


def _request(prompt: workload.Prompt, max_tokens: int, temperature: float = 0.0) -> Request:
    sampling = SamplingRequest(temperature=temperature, seed=prompt.seed, max_tokens=max_tokens)
    return Request(messages=(("user", prompt.text),), sampling=sampling, speculation=AUTO)


@asynccontextmanager
async def _routers(spec: ClusterSpec, arguments: Namespace) -> AsyncIterator[tuple[LocalWorkers, Router, Router]]:
    """Yield the workers, a router with default settings, and one that never drafts ahead."""
    log_progress("starting the workers")
    workers = LocalWorkers(spec)
    await asyncio.to_thread(workers.prepare, log_progress)
    async with workers, connected(workers) as default, connected(workers, draft_ahead="never") as serial:
        print(f"{' + '.join(Path(model).name for model in workers.models)}; {arguments.max_tokens} tokens per request")
        for router in (default, serial):
            await decode(_request(workload.WARM_UP, arguments.max_tokens), Setting(router), Samples())
        yield workers, default, serial


async def _check_memory(admin_address: str, router: Router, requests: Sequence[Request]) -> bool:
    """Cancel each request in the middle of a round, and watch the draft model's KV cache."""
    async with httpx.AsyncClient(base_url=f"http://{admin_address}", trust_env=False) as http:

        async def held() -> float:
            samples = parse_samples((await http.get("/metrics")).raise_for_status().text)
            return next(value for name, _, value in samples if name == metrics.DRAFT_KV_TOKENS.name)

        async def settled() -> float:
            for _ in range(round(_RELEASE_TIMEOUT_S / _SAMPLE_INTERVAL_S)):
                if not await held():
                    break
                await asyncio.sleep(_SAMPLE_INTERVAL_S)
            return await held()

        start, peak_in_branches = await settled(), 0.0
        for number, request in enumerate(requests):
            length = num_rounds = 0
            async with aclosing(router.generate(request)) as events:
                async for event in events:
                    if isinstance(event, Started):
                        length = len(event.prompt_tokens)
                    elif isinstance(event, Committed):
                        length, num_rounds = length + len(event.verdict.tokens), num_rounds + 1
                        await asyncio.sleep(_SAMPLE_INTERVAL_S * (1 + number % 3))
                        peak_in_branches = max(peak_in_branches, await held() - length)
                        if num_rounds == 3:
                            break
            await settled()
        end = await settled()
    max_k = RouterConfig.model_fields["default_draft_tokens"].default
    per_branch = MAX_PRIVATE_TOKENS + MAX_SPARE_LAG + MAX_DEPTH + PAGE
    bound = RESERVE_TOKENS + max_k + DraftConfig().max_ahead_outcomes * per_branch
    print(f"{len(requests)} requests cancelled while drafting ahead")
    bounded = stats.at_most("KV positions held beyond the session's tokens", peak_in_branches, bound)
    return stats.bars({f"KV positions held: {start:g} before, {end:g} after": end == start}) and bounded
