"""Runs the best candidates as ``paceline serve`` would, each on a cluster of its own, in turns with plain decoding."""

import asyncio
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial

from paceline_client import AsyncClient, Speculation
from paceline_client import PacelineError as ClientError

from paceline.common.runtime.machine.other_programs import OtherPrograms
from paceline.common.types.errors import PacelineError
from paceline.engine.kv_cache.host_memory import available_bytes
from paceline.evaluation.advisor.advice import CHECKPOINT_METHODS, Confirmation, DrafterOption, LoadPrediction, Target
from paceline.evaluation.advisor.contest import PLAIN, Contest
from paceline.evaluation.advisor.progress import RunProgress
from paceline.evaluation.advisor.recording import Exchange
from paceline.evaluation.advisor.workload import traffic_weights
from paceline.evaluation.paired import MIN_TURNS
from paceline.evaluation.turns import batch_size, batches, cache_salts, take_turns
from paceline.local.cluster import LocalCluster
from paceline.local.spec import NO_MODEL, SELF, ClusterSpec

MAX_DRAFT_MODELS = 3
MIN_TIME_LIMIT_S = 300.0
TIME_LIMIT_FACTOR = 2.0  # on the time that the prediction took, so that a large model gets enough turns
BUSY_CPUS = 0.3  # a machine is busy if other programs take this much from the models' threads
PROCESSES_BYTES = 2 << 30  # of a cluster, besides its models
REQUEST_TIMEOUT_S = 3600.0
JOIN_TIMEOUT_S = 60.0
WARM_UP_TOKENS = 16


@dataclass(frozen=True, slots=True)
class Workload:
    target: Target
    exchanges: Sequence[Exchange]
    streams: int
    threads: int | None  # as the user gave them
    num_cores: int  # that the models use


def finalists(options: Sequence[tuple[DrafterOption, LoadPrediction]]) -> list[tuple[DrafterOption, LoadPrediction]]:
    """Return those that could be the best. Lookups always could, since predictions leave out earlier answers."""
    ranked = sorted(options, key=lambda option: -option[1].gain.value)
    models = [option for option in ranked if option[0].method != "ngram"]
    close = [option for option in models if option[1].gain.high >= ranked[0][1].gain.low][:MAX_DRAFT_MODELS]
    return [option for option in ranked if option[0].method == "ngram" or option in close]


async def confirm(
    workload: Workload, options: Sequence[tuple[DrafterOption, LoadPrediction]], progress: RunProgress
) -> Confirmation | None:
    """Return None, with a note, if no candidate could be run."""
    time_limit_s = max(MIN_TIME_LIMIT_S, TIME_LIMIT_FACTOR * sum(progress.seconds.values()))
    async with AsyncExitStack() as stack:
        clients: dict[DrafterOption, AsyncClient] = {}
        for candidate, load in finalists(options):
            if clients and load.capacity.memory_bytes + PROCESSES_BYTES > available_bytes():
                progress.note(f"{candidate.name} was not run, because it does not fit in memory beside the others")
                continue
            try:
                with progress.phase("start clusters", f"starting a cluster with {candidate.name}"):
                    clients[candidate] = await _start(stack, workload, candidate, progress)
            except (PacelineError, ClientError, TimeoutError) as error:
                progress.note(f"{candidate.name} was not run, because its cluster did not start: {error}")
        try:
            return await _compete(workload, clients, time_limit_s, progress) if clients else None
        except ClientError as error:
            progress.note(f"the candidates could not be run: {error}")
            return None


async def _start(
    stack: AsyncExitStack, workload: Workload, candidate: DrafterOption, progress: RunProgress
) -> AsyncClient:
    spec = ClusterSpec(
        model=workload.target.model,
        weights=workload.target.weights or None,
        threads=workload.threads,
        draft_model={"model": candidate.model, "self": SELF}.get(candidate.method, NO_MODEL),
        drafter_checkpoint=candidate.model if candidate.method in CHECKPOINT_METHODS else NO_MODEL,
    )
    cluster = LocalCluster(spec)
    await asyncio.to_thread(cluster.prepare, progress.on_loader_line)
    await stack.enter_async_context(cluster)
    client = await stack.enter_async_context(AsyncClient(cluster.grpc_address, timeout=REQUEST_TIMEOUT_S))
    async with asyncio.timeout(JOIN_TIMEOUT_S):
        while not any(model.drafts for model in await client.models()):  # noqa: ASYNC110  # remote state
            await asyncio.sleep(0.1)
    await client.generate(workload.exchanges[0].prompt[-WARM_UP_TOKENS:], max_tokens=WARM_UP_TOKENS, ignore_eos=True)
    return client


async def _compete(
    workload: Workload, clients: dict[DrafterOption, AsyncClient], time_limit_s: float, progress: RunProgress
) -> Confirmation:
    exchanges, weights = workload.exchanges, traffic_weights(workload.exchanges)
    num_requests = max(len(exchanges), MIN_TURNS * batch_size(workload.streams))
    salts = cache_salts(exchanges[index % len(exchanges)].prompt for index in range(num_requests))

    async def request(name: str, client: AsyncClient, index: int) -> tuple[float, float]:
        speculation = Speculation("off" if name == PLAIN else "auto")
        tokens, seconds = await _timed(client, exchanges[index % len(exchanges)], speculation, salts[index] + name)
        return tokens * weights[index % len(exchanges)], seconds * weights[index % len(exchanges)]

    by_name = {candidate.name: client for candidate, client in clients.items()}
    by_name[PLAIN] = next(iter(by_name.values()))
    contest, others = Contest(list(clients)), OtherPrograms()
    deadline_s = time.monotonic() + time_limit_s
    with progress.phase("confirm", f"running {', '.join(by_name)} in turns") as advance:
        for batch in batches(num_requests, workload.streams):
            ways = {name: partial(request, name, by_name[name]) for name in contest.running}
            results = await take_turns(ways, batch, workload.streams)
            contest.add_turn({name: _totals(found) for name, found in results.items()})
            advance(batch.stop, num_requests)
            if time.monotonic() > deadline_s:
                break
    return contest.result(was_busy=others.free_cpus() < workload.num_cores - BUSY_CPUS)


def _totals(results: Sequence[tuple[float, float]]) -> tuple[float, float]:
    return sum(tokens for tokens, _ in results), sum(seconds for _, seconds in results)


async def _timed(client: AsyncClient, exchange: Exchange, speculation: Speculation, salt: str) -> tuple[int, float]:
    """Stream an answer, as most clients do, and return its tokens and seconds."""
    sampling, started_s = exchange.sampling, time.perf_counter()
    stream = client.stream(
        exchange.prompt,
        max_tokens=sampling.max_tokens,
        temperature=sampling.temperature,
        top_k=sampling.top_k,
        top_p=sampling.top_p,
        min_p=sampling.min_p,
        seed=sampling.seed,
        speculation=speculation,
        cache_salt=salt,
    )
    async with stream:
        num_tokens = sum([len(chunk.tokens) async for chunk in stream])
    return num_tokens, time.perf_counter() - started_s
