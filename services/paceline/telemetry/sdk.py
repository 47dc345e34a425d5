"""Extensions of the OpenTelemetry SDK. The SDK is slow to import, so this module is loaded only with a collector."""

from __future__ import annotations

import importlib
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

import grpc
import requests
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.trace.id_generator import RandomIdGenerator
from opentelemetry.sdk.trace.sampling import ALWAYS_ON, ParentBased, SamplingResult, TraceIdRatioBased

from paceline.config.common import Telemetry
from paceline.runtime.rate_limited_log import RateLimitedLogger
from paceline.types.errors import InvalidRequest

log = logging.getLogger(__name__)


class OverridableSampler(RandomIdGenerator, ParentBased):
    """Generates ids and makes head-sampling decisions, both at random unless ``forced_ids`` is set.

    A span that is created after the fact sets ``forced_ids``: other spans may already refer to its ids, and it must be
    kept. This is safe because one thread creates all spans of a service.
    """

    def __init__(self, ratio: float) -> None:
        ParentBased.__init__(self, TraceIdRatioBased(ratio))
        self.forced_ids: tuple[int, int] | None = None  # trace id and span id; 0 means random

    def generate_trace_id(self) -> int:
        return (self.forced_ids and self.forced_ids[0]) or super().generate_trace_id()

    def generate_span_id(self) -> int:
        return (self.forced_ids and self.forced_ids[1]) or super().generate_span_id()

    def should_sample(self, *arguments: Any, **options: Any) -> SamplingResult:
        decide = ALWAYS_ON.should_sample if self.forced_ids else super().should_sample
        return decide(*arguments, **options)


class CountingExporter(SpanExporter):
    """Counts exported and failed spans. Only the SDK's export thread updates the counts."""

    def __init__(self, exporter: SpanExporter) -> None:
        self.num_received = 0
        self.num_failed = 0
        self._exporter = exporter
        self._warn = RateLimitedLogger(log)

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        result = SpanExportResult.FAILURE
        self.num_received += len(spans)
        try:
            result = self._exporter.export(spans)
        finally:
            if result is not SpanExportResult.SUCCESS:
                self.num_failed += len(spans)
                self._warn("%d spans could not be exported to the collector so far", self.num_failed)
        return result

    def shutdown(self) -> None:
        self._exporter.shutdown()


class CountingProcessor(BatchSpanProcessor):
    """Drops spans itself when the queue is full, because the SDK does not report how many it drops."""

    def __init__(self, exporter: SpanExporter, *, max_queued: int, batch_size: int, delay_ms: float) -> None:
        self.exporter = CountingExporter(exporter)
        self._max_queued = max_queued
        self._num_queued = 0
        self._num_dropped = 0
        super().__init__(self.exporter, max_queued, delay_ms, batch_size)

    @property
    def lost(self) -> int:
        return self._num_dropped + self.exporter.num_failed

    def on_end(self, span: ReadableSpan) -> None:
        if self._num_queued - self.exporter.num_received >= self._max_queued:
            self._num_dropped += 1
        else:
            self._num_queued += 1
            super().on_end(span)


def create_exporter(config: Telemetry, signal: Literal["trace", "metric"], timeout_s: float) -> Any:
    """Create an OTLP exporter. Raises InvalidRequest if ``otlp_ca_file`` cannot be read."""
    try:
        ca_pem = Path(config.otlp_ca_file).read_bytes() if config.otlp_ca_file else None
    except OSError as error:
        raise InvalidRequest("telemetry.otlp_ca_file", expected="a PEM file", got=config.otlp_ca_file) from error
    module = importlib.import_module(f"opentelemetry.exporter.otlp.proto.{config.otlp_protocol}.{signal}_exporter")
    exporter_class = module.OTLPSpanExporter if signal == "trace" else module.OTLPMetricExporter
    headers = {name.lower(): value for name, value in config.otlp_headers.items()}
    options = {"timeout": timeout_s, "headers": headers or None}
    if config.otlp_protocol == "grpc":
        credentials = ca_pem and grpc.ssl_channel_credentials(ca_pem)
        return exporter_class(config.otlp_endpoint, credentials=credentials, **options)
    url = f"{config.otlp_endpoint.rstrip('/')}/v1/{signal}s"
    if ca_pem is None:
        return exporter_class(url, **options)
    # The exporter is built on requests and takes no other client. In its default session, REQUESTS_CA_BUNDLE, which
    # many images set, would override otlp_ca_file. Passing a session is the only public way to prevent that.
    session = requests.Session()
    session.trust_env = False
    session.proxies = requests.utils.get_environ_proxies(url)
    return exporter_class(url, certificate_file=config.otlp_ca_file, session=session, **options)
