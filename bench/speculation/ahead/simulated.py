"""The case with real processes whose engines replay a recording at GPU-like step times."""

import asyncio
from argparse import Namespace
from contextlib import AsyncExitStack

from paceline.common.config.router import RouterConfig
from paceline.common.types.requests import Request, SamplingRequest
from paceline.router.router import Router
from paceline.speculation.processors import AheadMode

from bench.speculation.ahead.comparison import (
    AHEAD,
    Samples,
    Setting,
    decode,
    decode_all,
    judge_identical,
    judge_speedup,
    serial_settings,
)
from bench.speculation.pair import workload
from bench.speculation.replay.engine import expected_output, prompt_of
from bench.speculation.replay.processes import Addresses, replay_processes
from bench.speculation.replay.recording import load_recording, recording_file

NO_NETWORK = "serial without network delay"


async def measure(arguments: Namespace) -> bool:
    prompts = workload.load(arguments.prompts, arguments.per_kind)
    path = await asyncio.to_thread(recording_file, arguments.model, arguments.draft_model, prompts)
    recording = load_recording(path)
    lengths = [min(len(output), arguments.max_tokens) for output in recording]
    requests = [
        Request(tokens=prompt_of(index), sampling=SamplingRequest(temperature=0, seed=index, max_tokens=length))
        for index, length in enumerate(lengths)
    ]
    print(f"SIMULATED step times; {len(requests)} recorded outputs of up to {arguments.max_tokens} tokens")
    async with AsyncExitStack() as stack:
        direct, delayed = stack.enter_context(replay_processes(path))

        async def connect(addresses: Addresses, mode: AheadMode) -> Router:
            config = RouterConfig(verifiers=(addresses.verifier,), drafts=(addresses.draft,), draft_ahead=mode)
            router = await Router.connect(config)
            stack.push_async_callback(router.close)
            await decode(requests[0], Setting(router), Samples())
            return router

        settings = {
            AHEAD: Setting(await connect(delayed, "auto")),
            **serial_settings(await connect(delayed, "never")),
            **serial_settings(await connect(direct, "never"), NO_NETWORK),
        }
        samples = await decode_all(requests, settings)
    print(f"hit rate {samples[AHEAD].hit_rate or 0:.3f}")
    expected = [expected_output(recording, index, length) for index, length in enumerate(lengths)]
    met = [
        judge_speedup(samples, "serial", 1.3),
        judge_speedup(samples, NO_NETWORK, 1.0),
        judge_identical(expected, samples),
    ]
    return all(met)
