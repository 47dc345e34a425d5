"""Where a service's traces go, and whether they arrive."""

from dataclasses import dataclass

from paceline.common.config.common import Telemetry
from paceline.telemetry.environment import trace_destination


@dataclass(frozen=True, slots=True)
class ExportStatus:
    destination: str = ""  # empty if tracing is off
    problem: str = ""

    def __str__(self) -> str:
        if not self.destination:
            return "off; they need OTEL_EXPORTER_OTLP_ENDPOINT, and a level and a sampler that are not off"
        if self.problem:
            return f"NOT EXPORTED to {self.destination}: {self.problem}"
        return f"exported to {self.destination}"


def check_export(config: Telemetry) -> ExportStatus:
    """Ask the collector, if there is one. Blocks."""
    if (destination := trace_destination(config)) is None:
        return ExportStatus()
    from paceline.telemetry.collector_check import export_problem  # noqa: PLC0415  # slow to import

    return ExportStatus(str(destination), export_problem(config, destination))
