"""Lay out the HTML report's plots. Positions are percentages of the frame, so text keeps its size on any screen."""

import math
from collections.abc import Callable, Mapping
from dataclasses import astuple, dataclass, field

from paceline.evaluation.advisor.advice import Advice, Estimate
from paceline.evaluation.advisor.report import content

Position = tuple[float, float]  # from the left and from the top
Line = tuple[Position, Position]
Gains = Mapping[str, Mapping[str, Estimate]]  # by candidate, then by category

_GAIN_AXIS = "Gain over plain decoding"
_MAX_TICKS = 10  # as many as fit on a phone
_MAX_GAIN_STEPS = 7  # between the ticks of the gain axis
_ROW_PX = 13


@dataclass(slots=True)
class Series:
    name: str
    marks: list[tuple[Position, Line, str]] = field(default_factory=list)  # value, interval and tooltip
    lines: list[Line] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Plot:
    description: str
    x_label: str
    y_label: str
    x_ticks: dict[str, float]
    y_ticks: dict[str, float]
    baseline: Line  # where the gain is 1
    series: list[Series]
    height_px: int = 260
    is_horizontal: bool = False  # categories are rows, and ``y_ticks`` are their top edges


def plots(advice: Advice) -> dict[str, Plot]:
    """Return the plots, with the keys of the tables that hold their figures."""
    loads = content.at_recommended_load(advice)
    if not loads:
        return {}
    by_load = {}
    for entry in advice.candidates:
        by_load[entry.candidate.name] = {str(load.capacity.streams): load.gain for load in entry.loads}
    by_kind = {name: load.gain_by_kind for name, load in loads.items()}
    by_k = {name: {str(k): gain for k, gain in sorted(load.gain_by_k.items())} for name, load in loads.items()}

    streams = [str(plain.streams) for plain in advice.plain]
    kinds = [kind.kind for kind in advice.kinds]
    lengths = [str(k) for k in content.draft_lengths(advice)]
    return {
        "load": _columns(by_load, streams, "Concurrent requests (streams)", "Gain against load."),
        "kind": _rows(by_kind, kinds),
        "k": _columns(by_k, lengths, "Draft tokens per round (K)", "Gain against fixed K."),
    }


def _scale(gains: Gains) -> tuple[Callable[[float], float], dict[str, float]]:
    """Return a map from gains to percentages that covers 1 and every interval, and its round ticks."""
    values = [1.0]
    for series in gains.values():
        for gain in series.values():
            values.extend(astuple(gain))
    margin = max(0.02, 0.06 * (max(values) - min(values)))
    low = min(values) - margin
    high = max(values) + margin
    step = _round_step(high - low)

    def scale(value: float) -> float:
        return 100 * (value - low) / (high - low)

    first = math.ceil(low / step)
    last = math.floor(high / step)
    ticks = [index * step for index in range(first, last + 1)]
    return scale, {f"{tick:g}": scale(tick) for tick in ticks}


def _round_step(span: float) -> float:
    unit = 10.0 ** math.floor(math.log10(span / _MAX_GAIN_STEPS))
    steps = [unit * factor for factor in (1, 2, 5, 10, 20)]
    return next(step for step in steps if span / step <= _MAX_GAIN_STEPS)


def _mark(gain: Estimate, label: str, value: Position, interval: Line) -> tuple[Position, Line, str]:
    return value, interval, f"{label}: {content.interval(gain)}"


def _columns(gains: Gains, categories: list[str], x_label: str, description: str) -> Plot:
    scale, ticks = _scale(gains)
    band = 96 / len(categories)  # leaves room for markers at both ends
    centres = {category: 2 + (index + 0.5) * band for index, category in enumerate(categories)}
    all_series = [Series(name) for name in gains]
    spacing = min(1.5, 0.5 * band / len(gains))  # keeps overlapping intervals apart
    middle_rank = (len(gains) - 1) / 2
    for rank, series in enumerate(all_series):
        shift = (rank - middle_rank) * spacing
        for category, gain in gains[series.name].items():
            x = centres[category] + shift
            value, low, high = ((x, 100 - scale(each)) for each in astuple(gain))
            if series.marks:
                previous, _, _ = series.marks[-1]
                series.lines.append((previous, value))
            series.marks.append(_mark(gain, f"{series.name}, {category}", value, (low, high)))
    stride = math.ceil(len(categories) / _MAX_TICKS)
    x_ticks = {category: centres[category] for category in categories[::stride]}
    y_ticks = {label: 100 - y for label, y in ticks.items()}
    one = 100 - scale(1)
    baseline = ((0, one), (100, one))
    return Plot(description, x_label, _GAIN_AXIS, x_ticks, y_ticks, baseline, all_series)


def _rows(gains: Gains, kinds: list[str]) -> Plot:
    scale, ticks = _scale(gains)
    rows_per_kind = len(gains) + 2.5  # with room for the label
    height_px = max(120, round(_ROW_PX * rows_per_kind * len(kinds)))
    tops = {kind: 100 * index / len(kinds) for index, kind in enumerate(kinds)}
    all_series = [Series(name) for name in gains]
    for rank, series in enumerate(all_series):
        for kind, gain in gains[series.name].items():
            y = tops[kind] + 100 * (rank + 2.4) / rows_per_kind / len(kinds)
            value, low, high = ((scale(each), y) for each in astuple(gain))
            series.marks.append(_mark(gain, f"{series.name}, {kind}", value, (low, high)))
    baseline = ((scale(1), 0), (scale(1), 100))
    return Plot("Gain by kind of prompt.", _GAIN_AXIS, "Kind", ticks, tops, baseline, all_series, height_px, True)
