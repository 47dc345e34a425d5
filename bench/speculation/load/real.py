"""The load curves of the real pair."""

from __future__ import annotations

import asyncio
from argparse import Namespace
from itertools import cycle, islice
from pathlib import Path

from paceline_client import AsyncClient

from bench.lib import stats
from bench.lib.stats import alternating
from bench.speculation.load.curves import CALIBRATION_BAR, DEFAULT, PLAIN, LoadCurves, samples_by_load, setting_name
from bench.speculation.load.scheduling import judge_scheduling_time
from bench.speculation.pair import client
from bench.speculation.pair.testbed import start_testbed
from bench.speculation.replay.recording import load_recording, recording_file


def fixed_ks(num_streams: int) -> tuple[int, ...]:
    """Return the draft lengths to try. Longer drafts are slower still once a CPU's step is compute-bound."""
    if num_streams <= 2:
        return 3, 5, 7
    return (2, 3, 5) if num_streams <= 4 else (1, 2, 3) if num_streams <= 8 else (1, 2)


async def measure(arguments: Namespace) -> tuple[LoadCurves, list[bool]]:
    curves = LoadCurves(f"{Path(arguments.model).name} with {Path(arguments.draft_model).name}")
    differs: list[bool] = []
    async with start_testbed(arguments.weights or "bf16", arguments) as bed:
        print(f"{bed.cluster.cpu_allocation}; samples of {bed.max_tokens} tokens per stream")
        await asyncio.gather(*(bed.client.complete(prompt, client.fixed(1), 2) for prompt in bed.prompts))
        for num_streams, num_samples in samples_by_load(arguments):
            ks = fixed_ks(num_streams)[: 1 if arguments.quick else None]
            settings = [(setting_name(k), client.fixed(k)) for k in (0, *ks)]
            settings.insert(1, (DEFAULT, client.DEFAULT))
            prompts = cycle(bed.prompts)
            for turn in range(num_samples):
                batch = list(islice(prompts, num_streams))
                outputs = {}
                for name, speculation in alternating(turn, settings):
                    rate, outputs[name] = await bed.client.steady_rate(batch, speculation, bed.max_tokens)
                    curves.add(num_streams, name, rate)
                plain = outputs.pop(PLAIN)
                pairs = (pair for other in outputs.values() for pair in zip(plain, other, strict=True))
                differs += [ours != theirs for pair in pairs for ours, theirs in zip(*pair, strict=False)]
        status = await bed.client.status()
        async with AsyncClient(bed.cluster.grpc_address) as sdk:
            (model,) = await sdk.models()
    errors = dict(status["stats"]["calibration_errors"])
    print(f"calibration error by drafter: {', '.join(f'{name} {error:.3f}' for name, error in errors.items())}")
    path = await asyncio.to_thread(recording_file, arguments.model, arguments.draft_model, bed.prompts)
    identical = bool(differs) and not any(differs)
    return curves, [
        stats.at_most("calibration error, worst drafter", max(errors.values(), default=None), CALIBRATION_BAR),
        judge_scheduling_time(load_recording(path), tuple(model.cost_curve), arguments.streams),
        stats.bars({f"tokens that differ from plain decoding: {sum(differs)} of {len(differs)}": identical}),
    ]
