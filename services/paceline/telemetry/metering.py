"""Export of OTLP metrics to the collector, by default once a minute, and at shutdown.

Instruments are read at export time, so recording a value is a plain addition. As with spans, there is no global state
and serving never waits for the collector.
"""

from __future__ import annotations

from importlib import metadata
from typing import TYPE_CHECKING

from opentelemetry.metrics import Meter, NoOpMeter

from paceline.common.config.common import Telemetry
from paceline.telemetry import environment
from paceline.telemetry.provider import (
    EXPORT_DEADLINE_S,
    FLUSH_DEADLINE_S,
    Service,
    create_resource,
    rate_limit_sdk_logs,
)

if TYPE_CHECKING:
    from opentelemetry.sdk.metrics import MeterProvider


class Metering:
    """One service's meter, which is a no-op if no collector is configured."""

    def __init__(self, meter: Meter, provider: MeterProvider | None = None) -> None:
        self.meter = meter
        self._provider = provider

    def shutdown(self, timeout_s: float = FLUSH_DEADLINE_S) -> None:
        """Export the final values, blocking for at most ``timeout_s``. Later calls do nothing."""
        provider, self._provider = self._provider, None
        if provider is not None:
            provider.shutdown(timeout_millis=timeout_s * 1000)


def setup(config: Telemetry, service: Service, incarnation: str, *, interval_s: float | None = None) -> Metering:
    destination = environment.destination(config, "metrics")
    if destination is None:
        return Metering(NoOpMeter("paceline"))
    # The SDK is slow to import, and a service without a collector does not need it.
    from opentelemetry.sdk.metrics import MeterProvider  # noqa: PLC0415
    from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader  # noqa: PLC0415

    from paceline.telemetry.sdk import create_exporter  # noqa: PLC0415

    rate_limit_sdk_logs()
    reader = PeriodicExportingMetricReader(
        create_exporter(config, destination, EXPORT_DEADLINE_S),
        export_interval_millis=interval_s and interval_s * 1000,
        export_timeout_millis=destination.timeout_s(EXPORT_DEADLINE_S) * 1000,
    )
    provider = MeterProvider((reader,), create_resource(service, incarnation), shutdown_on_exit=False)
    return Metering(provider.get_meter("paceline", metadata.version("paceline")), provider)
