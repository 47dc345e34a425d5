"""Pictures of simulations: what each variant attains for its GPU-hours, and one of them over time."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from matplotlib.figure import Figure

from paceline.scaling.planning.signals import ratio
from paceline.scaling.simulator.simulation import Simulated
from paceline.types.workers import Side


def draw(answers: Mapping[str, Simulated], chosen: str, folder: Path) -> list[Path]:
    """Write both; returns their paths."""
    folder.mkdir(parents=True, exist_ok=True)
    pictures = {
        folder / "variants.png": _variants(answers),
        folder / "timeline.png": _timeline(chosen, answers[chosen]),
    }
    for path, figure in pictures.items():
        figure.savefig(path, dpi=130)
    return list(pictures)


def _variants(answers: Mapping[str, Simulated]) -> Figure:
    figure = Figure(figsize=(9, 1.2 + 0.25 * len(answers)), layout="constrained")
    names = sorted(answers, key=lambda name: -answers[name].gpu_hours)
    labels = {"gpu_hours": "GPU-hours", "attainment_%": "% of requests within both targets"}
    for panel, (key, label) in zip(figure.subplots(1, 2, sharey=True), labels.items(), strict=True):
        panel.bar_label(panel.barh(names, [answers[name].figures()[key] for name in names]), fmt="%.3g", padding=2)
        panel.set(xlabel=label, xmargin=0.15)
    return figure


def _timeline(name: str, answer: Simulated) -> Figure:
    figure = Figure(figsize=(9, 8), layout="constrained")
    load, workers, first, between = figure.subplots(4, 1, sharex=True)
    minutes = [look.now / 60 for look in answer.looks]
    seen, goals = [look.activity for look in answer.looks if look.activity], answer.scenario.goals
    load.plot(minutes, [each.arrived / each.seconds for each in seen])
    for side in Side:
        workers.step(minutes, [look.pools[side].ready for look in answer.looks], label=f"{side.value}s")
    first.plot(minutes, [1e3 * ratio(each.first_token_s, each.started) for each in seen])
    between.plot(minutes, [1e3 * ratio(each.between_tokens_s, each.tokens) for each in seen])
    for panel, target in ((first, goals.ttft_ms), (between, goals.itl_ms)):
        panel.axhline(target, color="grey", linestyle="--")
    for panel, label in zip(figure.axes, ("requests/s", "ready workers", "mean TTFT, ms", "mean ITL, ms"), strict=True):
        panel.set(ylabel=label, ylim=(0, None))
    load.set_title(name)
    between.set_xlabel("minutes")
    workers.legend()
    return figure
