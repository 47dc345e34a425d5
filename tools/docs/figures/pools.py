"""Reads the curves of ``bench pools`` from its report, and scales them for the plot."""

import math
import re
from dataclasses import dataclass

from tools.docs.figures.reports import Excerpt, MissingFigureError

_POINT = re.compile(r"^  (.+), \d+ streams: ([\d.]+) tokens/s, \$([\d.]+)", re.MULTILINE)
_SPEED_STEPS = (25, 50, 100, 200, 500)
_MAX_SPEED_TICKS = 7
_COST_MARGIN = 1.4


@dataclass(frozen=True, slots=True)
class Panel:
    """One target. Positions run from 0 to 1."""

    title: str
    curves: dict[str, list[tuple[float, float]]]  # by fleet: (cost, speed), by ascending load

    @property
    def speed_ticks(self) -> range:
        fastest = max(speed for curve in self.curves.values() for _, speed in curve)
        step = next(step for step in _SPEED_STEPS if fastest <= step * _MAX_SPEED_TICKS)
        return range(0, math.ceil(fastest) + step, step)

    @property
    def cost_ticks(self) -> list[float]:
        costs = (digit * 10.0**power for power in range(-2, 3) for digit in (1, 3))
        return [cost for cost in costs if 0 <= self.cost_position(cost) <= 1]

    def speed_position(self, speed: float) -> float:
        return speed / self.speed_ticks[-1]

    def cost_position(self, cost: float) -> float:
        costs = [other for curve in self.curves.values() for other, _ in curve]
        lowest = min(costs) / _COST_MARGIN
        highest = max(costs) * _COST_MARGIN
        return math.log(cost / lowest) / math.log(highest / lowest)


def pool_panels(report: Excerpt) -> list[Panel]:
    panels = []
    for section in report.text.split("\ntarget: ")[1:]:
        curves: dict[str, list[tuple[float, float]]] = {}
        for fleet, speed, cost in _POINT.findall(section):
            curves.setdefault(fleet, []).append((float(cost), float(speed)))
        panels.append(Panel(section.partition("\n")[0], curves))
    if not panels:
        raise MissingFigureError(f"the report {report.name} has no target")
    return panels
