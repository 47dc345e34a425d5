"""OpenTelemetry metrics of live capture: samples written, sessions dropped by reason, and memory use."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from opentelemetry.metrics import CallbackOptions, Meter, Observation

from paceline.telemetry import names
from paceline.verifier.capture_assembly import Capture


def register_capture_metrics(capture: Capture, meter: Meter) -> None:
    """Register observable instruments, which are read on every export."""
    counts = capture.engine.counts
    written = capture.store.written
    samples = _callbacks(lambda: [Observation(written.num_samples)])
    tokens = _callbacks(lambda: [Observation(written.num_tokens)])
    num_bytes = _callbacks(lambda: [Observation(written.num_bytes)])
    meter.create_observable_counter(names.CAPTURE_SAMPLES, samples, "{sample}", "Samples written to a target cache.")
    meter.create_observable_counter(names.CAPTURE_TOKENS, tokens, "{token}", "Tokens in the written samples.")
    meter.create_observable_counter(names.CAPTURE_BYTES, num_bytes, "By", "Size of the written samples.")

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

    meter.create_observable_counter(
        names.CAPTURE_DROPPED, _callbacks(dropped), "{session}", "Sessions selected for capture but not stored."
    )
    meter.create_observable_gauge(names.CAPTURE_MEMORY, _callbacks(memory), "By", "Size of unwritten hidden states.")


def _callbacks(read: Callable[[], Iterable[Observation]]) -> list[Callable[[CallbackOptions], Iterable[Observation]]]:
    return [lambda options: read()]
