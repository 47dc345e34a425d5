"""OpenTelemetry metrics of live capture: samples written, sessions dropped by reason, and memory use."""

from collections.abc import Callable, Iterable

from opentelemetry.metrics import Meter, Observation

from paceline.telemetry import names
from paceline.telemetry.metrics import CAPTURE_METRICS, Kind
from paceline.verifier.capture_assembly import Capture


def register_capture_metrics(capture: Capture, meter: Meter) -> None:
    """Register observable instruments, which are read on every export."""
    counts = capture.engine.counts
    written = capture.store.written

    def register(name: str, unit: str, read: Callable[[], Iterable[Observation]]) -> None:
        metric = CAPTURE_METRICS[name]
        if metric.kind is Kind.GAUGE:
            meter.create_observable_gauge(name, [lambda options: read()], unit, metric.help)
        else:
            meter.create_observable_counter(name, [lambda options: read()], unit, metric.help)

    def dropped() -> list[Observation]:
        by_reason = {
            "memory": counts.out_of_memory,
            "disk": written.num_failed,
            "elsewhere": counts.incomplete,
            "empty": counts.empty,
        }
        return [Observation(count, {names.DROP_REASON: reason}) for reason, count in by_reason.items()]

    def memory() -> list[Observation]:
        by_stage = {"serving": capture.engine.held_bytes, "waiting": capture.store.waiting_bytes}
        return [Observation(size, {names.CAPTURE_STAGE: stage}) for stage, size in by_stage.items()]

    register(names.CAPTURE_SAMPLES, "{sample}", lambda: [Observation(written.num_samples)])
    register(names.CAPTURE_TOKENS, "{token}", lambda: [Observation(written.num_tokens)])
    register(names.CAPTURE_BYTES, "By", lambda: [Observation(written.num_bytes)])
    register(names.CAPTURE_DROPPED, "{session}", dropped)
    register(names.CAPTURE_MEMORY, "By", memory)
