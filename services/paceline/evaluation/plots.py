"""Plots of conditional and cumulative acceptance by draft position."""

import io
from collections.abc import Callable, Sequence
from pathlib import Path

from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure

from paceline.common.files.output_kinds import EVALUATION_DPI, EVALUATION_HEIGHT_INCHES, EVALUATION_PLOT
from paceline.common.files.outputs import write_output
from paceline.evaluation.report import Evaluation
from paceline.speculation.figures import AcceptanceStats

Curve = Callable[[AcceptanceStats], Sequence[float | None]]
PLOTS: dict[str, tuple[str, Curve]] = {
    "acceptance": ("conditional acceptance rate", AcceptanceStats.acceptance),
    "survival": ("cumulative acceptance rate", AcceptanceStats.survival),
}


def draw(evaluation: Evaluation, folder: Path) -> list[Path]:
    """Write the plots, with a panel per domain and a line per drafter, and return their paths."""
    folder.mkdir(parents=True, exist_ok=True)
    return [_plot(evaluation, folder / f"{name}.png", label, curve) for name, (label, curve) in PLOTS.items()]


def _plot(evaluation: Evaluation, path: Path, label: str, curve: Curve) -> Path:
    domains = evaluation.domains
    figure = Figure(figsize=(3.2 * len(domains) + 0.8, EVALUATION_HEIGHT_INCHES), layout="constrained")
    FigureCanvasAgg(figure)
    panels = figure.subplots(1, len(domains), sharey=True, squeeze=False)[0]
    for panel, domain in zip(panels, domains, strict=True):
        for drafter in evaluation.drafters:
            values = [value for value in curve(evaluation.figures(drafter, domain)) if value is not None]
            panel.plot(range(1, len(values) + 1), values, marker="o", markersize=3, label=drafter)
        panel.set(title=domain, xlabel="draft position", ylim=(0, 1))
        panel.grid(alpha=0.3)
    panels[0].set_ylabel(label)
    panels[-1].legend(fontsize="small")
    figure.savefig(png := io.BytesIO(), format="png", dpi=EVALUATION_DPI)
    write_output("--plots", path, EVALUATION_PLOT, png.getvalue())
    return path
