"""The case in which several verifiers share one draft worker."""

from argparse import Namespace
from contextlib import AsyncExitStack
from functools import partial

from paceline.engine.fake.meter import read_work

from bench.serving.pace.clients import http_chats
from bench.serving.pace.clusters import Endpoint, listening_pids, meter_folder, router_for
from bench.serving.pace.replayed import ReplayCluster, recorded_answers
from bench.serving.pace.samples import Load, Sample, Setting, judge, ratios, take_sample, tokens_per_s
from bench.speculation.replay.engine import DRAFT_CURVE, TARGET_CURVE
from bench.speculation.replay.processes import replay_workers, verifier_process

NUM_VERIFIERS = 4
MIN_RATIO = 0.9


async def measure(arguments: Namespace) -> bool:
    """Two routers take turns on the same workers. One of them knows only the first verifier."""
    print(f"SIMULATED step times; {arguments.model} with {arguments.draft_model}")
    print("chats streamed over HTTP, each checked against the recording")
    async with AsyncExitStack() as stack:
        path = stack.enter_context(recorded_answers(arguments))
        workers = stack.enter_context(replay_workers(path, TARGET_CURVE, DRAFT_CURVE))
        others = [stack.enter_context(verifier_process(path, TARGET_CURVE)) for _ in range(NUM_VERIFIERS - 1)]
        own = await stack.enter_async_context(router_for(workers, listening_pids(workers), {}))
        all_pids = listening_pids(workers, others)
        shared = await stack.enter_async_context(router_for(workers, all_pids, {}, more_verifiers=others))
        settings: dict[str, Setting] = {
            "shared": partial(_sample_all_verifiers, shared),
            "own": partial(take_sample, http_chats, own),
        }
        label = f"{NUM_VERIFIERS} verifiers, {arguments.shared_streams} streams each"
        samples = await ReplayCluster(path, workers, shared, arguments).compare(
            label, settings, arguments.shared_streams
        )
        rows = (read_work(meter_folder(), pid).rows for pid in all_pids["verifier"])
        print("  rows by verifier, the first with both settings:", *rows)
    shares = ratios(_speed_per_stream, samples["shared"], samples["own"])
    return judge(f"{label}, speed per stream, shared / own", shares, MIN_RATIO)


async def _sample_all_verifiers(endpoint: Endpoint, load: Load) -> Sample:
    return await take_sample(http_chats, endpoint, list(load) * NUM_VERIFIERS)


def _speed_per_stream(sample: Sample) -> float:
    return tokens_per_s(sample) / len(sample.answers)
