"""The load curves in virtual time."""

from __future__ import annotations

import asyncio
from argparse import Namespace

from paceline.round_simulator.services import MEASURED_SERVICES, ServiceTimes
from paceline.types.params import SpeculationMode, SpeculationParams

from bench.lib import stats
from bench.speculation.load.curves import CALIBRATION_BAR, DEFAULT, LoadCurves, setting_name
from bench.speculation.load.scheduling import judge_scheduling_time
from bench.speculation.pair import workload
from bench.speculation.replay.engine import TARGET_CURVE
from bench.speculation.replay.recording import load_recording, recording_file
from bench.speculation.replay.virtual import VirtualLoad

LOADS = (1, 2, 4, 8, 16, 32, 64, 128, 256)
KS = (0, 1, 2, 3, 4, 5, 6, 7, 9)
_TREES_ONLY = ServiceTimes(tree_step_s=MEASURED_SERVICES.tree_step_s, tree_row_s=MEASURED_SERVICES.tree_row_s)


async def measure(arguments: Namespace) -> tuple[LoadCurves, list[bool]]:
    prompts = workload.load(arguments.prompts, arguments.per_kind)
    recording = load_recording(await asyncio.to_thread(recording_file, arguments.model, arguments.draft_model, prompts))
    num_recorded = sum(map(len, recording))
    mean_length = num_recorded // len(recording)
    print(f"SIMULATED; {len(recording)} recorded outputs of {mean_length} tokens on average")
    settings = {DEFAULT: SpeculationParams()}
    for k in KS[:4] if arguments.quick else KS:
        settings[setting_name(k)] = SpeculationParams(SpeculationMode.FIXED if k else SpeculationMode.OFF, k)
    curves = LoadCurves("Simulated GPU-like step times, recorded SmolLM2 pair")
    num_differing = 0
    errors = []
    for num_streams in LOADS[::4] if arguments.quick else LOADS:
        warm_up = max(num_recorded, num_streams * mean_length)
        for name, speculation in settings.items():
            cluster = VirtualLoad(recording, speculation, services=_TREES_ONLY)
            result = cluster.run(num_streams, warm_up, 2 * warm_up)
            curves.add(num_streams, name, result.tokens_per_s)
            num_differing += result.num_differing
            errors += [] if result.calibration_error is None else [result.calibration_error]
    return curves, [
        stats.at_most("calibration error, at the worst load", max(errors, default=None), CALIBRATION_BAR),
        judge_scheduling_time(recording, TARGET_CURVE, LOADS),
        stats.bars({f"tokens that differ from the recording: {num_differing}": not num_differing}),
    ]
