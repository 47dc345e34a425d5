"""The case that serves the everyday workload with leaves and without."""

from __future__ import annotations

import asyncio
import tempfile
from argparse import Namespace
from pathlib import Path

from paceline.local.cluster import LocalWorkers
from paceline.local.spec import ClusterSpec
from paceline.types.requests import Request, SamplingRequest

from bench.everyday.workload import HELD_OUT, WARM_UP, Conversation
from bench.lib import stats
from bench.lib.arguments import NO_PREFIX_CACHING
from bench.lib.harness import connected
from bench.speculation.ahead.comparison import Samples, Setting, decode, judge_identical
from bench.speculation.load.curves import mean_ratio
from bench.speculation.load.drift import BurstTimes, corrected_by_side
from bench.speculation.load.step_log import StepLog, describe_work
from bench.speculation.pair.pairs import log_progress

BAR = 1.03
_WARM_UP_TOKENS = 24


async def measure(arguments: Namespace) -> bool:
    conversations = HELD_OUT[: arguments.conversations]
    samples = {"leaves": Samples(), "chain": Samples()}
    times: dict[str, list[BurstTimes]] = {name: [] for name in samples}
    with tempfile.TemporaryDirectory(prefix="paceline-leaves-") as folder:
        log = StepLog(Path(folder))
        spec = ClusterSpec(
            model=arguments.model,
            draft_model=arguments.draft_model,
            settings=(NO_PREFIX_CACHING, *arguments.set),
            commands=log.commands,
        )
        workers = LocalWorkers(spec)
        await asyncio.to_thread(workers.prepare, log_progress)
        async with workers, connected(workers) as default, connected(workers, max_draft_leaves=0) as chains:
            settings = {"leaves": Setting(default), "chain": Setting(chains)}
            for setting in settings.values():
                await decode(_request(WARM_UP, _WARM_UP_TOKENS), setting, Samples())
            for turn, conversation in enumerate(conversations):
                request = _request(conversation, arguments.max_tokens)
                for name in stats.alternating(turn, settings):
                    _, measured = await log.time(workers, decode(request, settings[name], samples[name]))
                    times[name].append(measured)
                    log_progress(f"{conversation.name}, {name}: {measured.wall_s:.1f} s; {describe_work([measured])}")
    print(f"{len(conversations)} conversations, with up to {arguments.max_tokens} tokens per answer")
    for name, sample in samples.items():
        print(f"{name}: {sample}; {describe_work(times[name])}")
    wall_s = {name: [burst.wall_s for burst in bursts] for name, bursts in times.items()}
    print(f"speedup by wall time: {mean_ratio(wall_s['chain'], wall_s['leaves'])}")
    corrected = corrected_by_side(times)
    gains = stats.at_least("speedup from leaves", mean_ratio(corrected["chain"], corrected["leaves"]), BAR)
    return judge_identical(samples["chain"].outputs, {"leaves": samples["leaves"]}) and gains


def _request(conversation: Conversation, max_tokens: int) -> Request:
    messages = tuple((message["role"], message["content"]) for message in conversation.messages)
    return Request(messages=messages, sampling=SamplingRequest(seed=conversation.seed, max_tokens=max_tokens))
