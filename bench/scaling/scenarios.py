"""The scenarios on which autoscalers are compared."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any, Literal

from paceline.autoscaler.capacity_simulator.scenario import Scenario
from paceline.autoscaler.capacity_simulator.workload import Arrivals
from paceline.common.files.traces import read_trace

from bench.scaling.baselines import MAX_WORKERS
from bench.scaling.bursts import Bursts

HALF_HOUR_S = 1740  # half of an hour's trace, whose last minutes may be missing
SLOW_DAY_S = 7200
REPORTED_SEEDS, TUNING_SEEDS = range(1, 6), range(100, 105)
GOALS = {"verifiers": {"max": MAX_WORKERS}, "drafts": {"min": 0, "max": MAX_WORKERS, "gpus": 0.25, "start_s": 60}}
SPIKE = [(600, 1), (610, 3), (900, 3), (910, 1)]
BURSTS = {
    "equal bursts": Bursts((10, 25), (120, 360), 0.0, 50, prompt_tokens=1000, output_tokens=200),
    "uneven bursts": Bursts((15, 60), (60, 300), 0.7, 60, prompt_tokens=2000, output_tokens=30),
    "long bursts": Bursts((45, 90), (420, 900), 0.3, 50, prompt_tokens=1000, output_tokens=200),
}

read_once = cache(read_trace)


@dataclass(frozen=True, slots=True)
class Case:
    name: str
    scenario: Scenario
    arrivals: Arrivals | None = None  # replace the scenario's workload
    kind: Literal["steady", "spike", "bursts", "prefixes", "daily", "other"] = "other"  # decides the bars

    @property
    def has_own_bar(self) -> bool:
        return self.kind not in {"daily", "other"}


def cases(traces: Sequence[Path], seed: int, *, tuning: bool) -> Iterator[Case]:
    """Raises InvalidRequest for an unreadable trace."""
    slow_day = {"rate": 10, "duration_s": SLOW_DAY_S, "shape": _daily_cycle(SLOW_DAY_S)}
    yield Case("a day in two hours", _scenario(seed, slow_day), kind="daily")
    hour = next((trace for trace in traces if read_once(trace).duration_s >= 1.9 * HALF_HOUR_S), None)
    for case in _variations(hour, seed, start_s=0 if tuning else HALF_HOUR_S):
        yield case if hour else replace(case, name=f"{case.name}, no trace")
    for trace in traces:
        scenario = _scenario(seed, {"trace": str(trace)})
        if read_once(trace).block_ids:
            shared = scenario.model_copy(update={"shared_cache": True})
            yield Case(f"all of {trace.name}, shared cache", shared, kind="prefixes")
            yield Case(f"all of {trace.name}, local caches", scenario)
        else:
            yield Case(f"all of {trace.name}", scenario)
    for name, bursts in BURSTS.items():
        yield Case(name, _scenario(seed, {}), bursts.arrivals(seed), kind="bursts")


def _variations(trace: Path | None, seed: int, start_s: float) -> Iterator[Case]:
    load = {"trace": str(trace or ""), "start_s": start_s, "duration_s": HALF_HOUR_S, "scale": 2}
    incident = {"from_s": 400, "until_s": 1000}
    yield Case("unmodified load", _scenario(seed, load), kind="steady")
    yield Case("a day in half an hour", _scenario(seed, load | {"shape": _daily_cycle(HALF_HOUR_S)}), kind="daily")
    yield Case("a spike, 3 times for 5 minutes", _scenario(seed, load | {"shape": SPIKE}), kind="spike")
    yield Case("acceptance 0.1 for 10 minutes", _scenario(seed, load, incident | {"acceptance": 0.1}))
    yield Case("no draft pool for 10 minutes", _scenario(seed, load, incident | {"drafts_down": True}))


def _daily_cycle(day_s: float) -> list[tuple[float, float]]:
    return [(day_s * hour / 24, 1 + 0.7 * math.sin(2 * math.pi * hour / 24)) for hour in range(25)]


def _scenario(seed: int, workload: dict[str, Any], *incidents: dict[str, Any]) -> Scenario:
    return Scenario.model_validate(
        {"workload": workload, "goals": GOALS, "verifiers": 6, "drafts": 1, "incidents": incidents, "seed": seed}
    )
