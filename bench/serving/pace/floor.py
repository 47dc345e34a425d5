"""Compares the services' CPU time with that of a probe which has their topology, but only moves one array per step."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from bench.lib import stats
from bench.serving.pace.clusters import SERVICES
from bench.serving.pace.samples import Sample, cpu_ms_per_step, judge

STREAMS = 64
WRITE_INTERVAL_MS = 30
MAX_RATIOS = {"router": (("router",), 2.5), "all services": (SERVICES, 3.5)}
_TIMEOUT_S = 60.0


def compare(script: Path, samples: Sequence[Sample]) -> bool:
    command = [sys.executable, str(script), str(STREAMS), str(WRITE_INTERVAL_MS)]
    output = subprocess.run(command, capture_output=True, text=True, check=True, timeout=_TIMEOUT_S).stdout
    floor_ms = {name: float(ms) for name, ms in re.findall(r"(\w+) ([\d.]+)", output.partition("CPU ms per step:")[2])}
    if not floor_ms.keys() >= set(SERVICES):
        raise RuntimeError(f"{script}: expected 'CPU ms per step: verifier X, draft Y, router Z', got {output!r}")
    print(f"  the floor, with {output.strip()}")
    met = True
    for label, (services, bar) in MAX_RATIOS.items():
        values = [cpu_ms_per_step(sample, *services) / sum(floor_ms[name] for name in services) for sample in samples]
        met &= judge(f"CPU per step, {label} / floor", values, bar, stats.at_most)
    return met
