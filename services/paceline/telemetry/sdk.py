"""Our parts in OpenTelemetry's SDK. It takes a while to import, and a service without a collector doesn't."""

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


class Settled(RandomIdGenerator, ParentBased):
    """Ids and head sampling. Both are by chance, but for a span that is made afterwards: ``next`` has its trace id and
    its span id, which others may have named already, and it is kept. One thread makes a service's spans."""

    def __init__(self, ratio: float) -> None:
        ParentBased.__init__(self, TraceIdRatioBased(ratio))
        self.next: tuple[int, int] | None = None  # 0 for any

    def generate_trace_id(self) -> int:
        return (self.next and self.next[0]) or super().generate_trace_id()

    def generate_span_id(self) -> int:
        return (self.next and self.next[1]) or super().generate_span_id()

    def should_sample(self, *arguments: Any, **options: Any) -> SamplingResult:
        decide = ALWAYS_ON.should_sample if self.next else super().should_sample
        return decide(*arguments, **options)


class CountingExporter(SpanExporter):
    """Knows what became of the spans it was given. Only the SDK's thread counts here."""

    def __init__(self, exporter: SpanExporter) -> None:
        self.given = self.failed = 0
        self._exporter, self._complain = exporter, RateLimitedLogger(log)

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        result = SpanExportResult.FAILURE
        self.given += len(spans)
        try:
            result = self._exporter.export(spans)
        finally:
            if result is not SpanExportResult.SUCCESS:
                self.failed += len(spans)
                self._complain("the collector has not taken %d spans so far", self.failed)
        return result

    def shutdown(self) -> None:
        self._exporter.shutdown()


class CountingProcessor(BatchSpanProcessor):
    """Drops what its queue has no room for by itself, for the SDK doesn't say how many."""

    def __init__(self, exporter: SpanExporter, *, queue: int, batch: int, delay_ms: float) -> None:
        self.exporter, self._room = CountingExporter(exporter), queue
        self._queued = self._dropped = 0
        super().__init__(self.exporter, queue, delay_ms, batch)

    @property
    def lost(self) -> int:
        return self._dropped + self.exporter.failed

    def on_end(self, span: ReadableSpan) -> None:
        if self._queued - self.exporter.given >= self._room:
            self._dropped += 1
        else:
            self._queued += 1
            super().on_end(span)


def exporter_of(config: Telemetry, signal: Literal["trace", "metric"], timeout_s: float) -> Any:
    """Raises InvalidRequest if ``otlp_ca_file`` can't be read."""
    try:
        authority = Path(config.otlp_ca_file).read_bytes() if config.otlp_ca_file else None
    except OSError as error:
        raise InvalidRequest("telemetry.otlp_ca_file", expected="a PEM file", got=config.otlp_ca_file) from error
    module = importlib.import_module(f"opentelemetry.exporter.otlp.proto.{config.otlp_protocol}.{signal}_exporter")
    kind = module.OTLPSpanExporter if signal == "trace" else module.OTLPMetricExporter
    both = {"timeout": timeout_s, "headers": {name.lower(): each for name, each in config.otlp_headers.items()} or None}
    if config.otlp_protocol == "grpc":
        return kind(config.otlp_endpoint, credentials=authority and grpc.ssl_channel_credentials(authority), **both)
    url = f"{config.otlp_endpoint.rstrip('/')}/v1/{signal}s"
    if authority is None:
        return kind(url, **both)
    session = requests.Session()
    # Or REQUESTS_CA_BUNDLE, which many images set, would win over the file.
    session.trust_env, session.proxies = False, requests.utils.get_environ_proxies(url)
    return kind(url, certificate_file=config.otlp_ca_file, session=session, **both)
