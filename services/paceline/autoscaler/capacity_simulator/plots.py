"""Plots of simulation results: cost and SLO attainment per variant, and a timeline of one variant."""

import io
from collections.abc import Mapping
from pathlib import Path

from matplotlib.figure import Figure

from paceline.autoscaler.capacity_simulator.simulation import SimulationResult
from paceline.autoscaler.planning.observation import ratio
from paceline.common.files.output_kinds import SIMULATION_DPI, SIMULATION_PLOT, SIMULATION_WIDTH_INCHES
from paceline.common.files.outputs import write_output
from paceline.common.types.workers import Side


def draw(results: Mapping[str, SimulationResult], chosen: str, folder: Path) -> list[Path]:
    """Write both plots and return their paths."""
    folder.mkdir(parents=True, exist_ok=True)
    figures = {
        folder / "variants.png": _variants(results),
        folder / "timeline.png": _timeline(chosen, results[chosen]),
    }
    for path, figure in figures.items():
        figure.savefig(png := io.BytesIO(), format="png", dpi=SIMULATION_DPI)
        write_output("--plots", path, SIMULATION_PLOT, png.getvalue())
    return list(figures)


def _variants(results: Mapping[str, SimulationResult]) -> Figure:
    figure = Figure(figsize=(SIMULATION_WIDTH_INCHES, 1.2 + 0.25 * len(results)), layout="constrained")
    names = sorted(results, key=lambda name: -results[name].gpu_hours)
    labels = {"gpu_hours": "GPU-hours", "attainment_%": "% of requests within both targets"}
    for panel, (key, label) in zip(figure.subplots(1, 2, sharey=True), labels.items(), strict=True):
        panel.bar_label(panel.barh(names, [results[name].summary()[key] for name in names]), fmt="%.3g", padding=2)
        panel.set(xlabel=label, xmargin=0.15)
    return figure


def _timeline(name: str, result: SimulationResult) -> Figure:
    figure = Figure(figsize=(SIMULATION_WIDTH_INCHES, 8), layout="constrained")
    load, workers, ttft, itl = figure.subplots(4, 1, sharex=True)
    minutes = [observation.now / 60 for observation in result.observations]
    intervals = [observation.activity for observation in result.observations if observation.activity]
    goals = result.scenario.goals
    load.plot(minutes, [interval.arrived / interval.duration_s for interval in intervals])
    for side in Side:
        ready = [observation.pools[side].ready for observation in result.observations]
        workers.step(minutes, ready, label=f"{side.value}s")
    ttft.plot(minutes, [1e3 * ratio(interval.ttft_sum_s, interval.started) for interval in intervals])
    itl.plot(minutes, [1e3 * ratio(interval.itl_sum_s, interval.output_tokens) for interval in intervals])
    for panel, target in ((ttft, goals.ttft_ms), (itl, goals.itl_ms)):
        panel.axhline(target, color="grey", linestyle="--")
    for panel, label in zip(figure.axes, ("requests/s", "ready workers", "mean TTFT, ms", "mean ITL, ms"), strict=True):
        panel.set(ylabel=label, ylim=(0, None))
    load.set_title(name)
    itl.set_xlabel("minutes")
    workers.legend()
    return figure
