"""Span export: one tracer provider per service, connected to an OTLP collector if one is configured.

There is no global state, because a test process runs several services. Serving never waits for the collector: up to
``QUEUE_SPANS`` spans are queued, and further ones are dropped and counted. A background thread exports them, allowing
``EXPORT_DEADLINE_S`` per batch. The ``OTEL_*`` variables can change these defaults.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from importlib import metadata
from typing import TYPE_CHECKING, Literal

from opentelemetry.context import Context
from opentelemetry.trace import NoOpTracer, Span, SpanKind, Tracer, get_current_span, set_span_in_context
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from paceline.common.config.common import Telemetry
from paceline.common.types.messages import NO_TRACE, Trace
from paceline.telemetry import environment, names

if TYPE_CHECKING:
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import TracerProvider

    from paceline.telemetry.sdk import CountingProcessor, OverridableSampler

Service = Literal["router", "draft", "verifier", "autoscaler"]

QUEUE_SPANS = 4096
BATCH_SPANS = 64  # at up to 40 KB each (see round_spans), a batch stays below collectors' 4 MiB message limit
SCHEDULE_DELAY_MS = 1000
EXPORT_DEADLINE_S = 5.0  # retries included
FLUSH_DEADLINE_S = 3.0
MAX_LINKS = 128  # per span; beyond this, the SDK drops the oldest
MAX_ROUND_TOKENS = 65  # at most 64 draft tokens are verified, and the target adds one
MAX_TEXT_CHARS = 256  # per string attribute; Jaeger's Elasticsearch index ignores longer ones
LOG_INTERVAL_S = 60.0  # between repeated logs about an unreachable collector or a malformed trace context

_SDK_LOGGERS = (
    "opentelemetry.exporter.otlp.proto.grpc.exporter",
    "opentelemetry.exporter.otlp.proto.http.trace_exporter",
    "opentelemetry.sdk._shared_internal",
    "opentelemetry.sdk.resources",
    "opentelemetry.trace.propagation.tracecontext",
    "opentelemetry.trace.span",
)
_W3C = TraceContextTextMapPropagator()


class SdkLogFilter(logging.Filter):
    """Passes one record per logger and template every ``LOG_INTERVAL_S``. The SDK logs every failed batch."""

    def __init__(self) -> None:
        super().__init__()
        self._next_log_at: dict[tuple[str, str], float] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        key = record.name, str(record.msg)
        now = time.monotonic()
        if now < self._next_log_at.get(key, 0.0):
            return False
        if len(self._next_log_at) >= 64:  # templates that embed values would grow this without bound
            self._next_log_at.clear()
        self._next_log_at[key] = now + LOG_INTERVAL_S
        return True


_SDK_LOG_FILTER = SdkLogFilter()


@dataclass(eq=False)
class Tracing:
    """One service's tracer. Without a collector it is a no-op, and ``enabled`` lets callers skip the work."""

    config: Telemetry
    tracer: Tracer
    enabled: bool = False
    _provider: TracerProvider | None = None
    _processor: CountingProcessor | None = None
    _sampler: OverridableSampler | None = None

    @property
    def lost(self) -> int:
        """Number of spans that did not reach the collector."""
        return 0 if self._processor is None else self._processor.lost

    def start_server_span(self, name: str, caller: Trace, sibling: Trace, start_ns: int) -> Span:
        """Start a span that is subject to sampling. Without a caller's trace it joins that of ``sibling``, if any."""
        assert self._sampler is not None, "tracing is disabled"
        self._sampler.override(int(sibling.trace_id or "0", 16))
        try:
            return self.tracer.start_span(name, extract(caller), SpanKind.SERVER, start_time=start_ns)
        finally:
            self._sampler.override()

    def start_forced_span(self, trace: Trace, name: str, parent: Context | None, kind: SpanKind, start_ns: int) -> Span:
        """Start a span that bypasses sampling. It takes its ids from ``trace``, unless that is empty."""
        assert self._sampler is not None, "tracing is disabled"
        _, trace_id, span_id, _ = (trace.traceparent or "0-0-0-0").split("-")
        self._sampler.override(int(trace_id, 16), int(span_id, 16), keep=True)
        try:
            return self.tracer.start_span(name, parent, kind, start_time=start_ns)
        finally:
            self._sampler.override()

    def shutdown(self, timeout_s: float = FLUSH_DEADLINE_S) -> bool:
        """Flush queued spans, blocking for at most ``timeout_s``, and return whether that finished in time.

        On an event loop, call this through ``asyncio.to_thread``. Later spans are dropped and later calls do nothing.
        """
        provider, self._provider = self._provider, None
        if provider is None or self._processor is None:
            return True
        # The SDK's shutdown has a fixed 30 s timeout, so it runs in a thread that can be abandoned.
        flusher = threading.Thread(target=provider.shutdown, name="paceline-telemetry-flush", daemon=True)
        flusher.start()
        flusher.join(timeout_s)
        if flusher.is_alive():
            self._processor.exporter.shutdown()  # cancels the export in flight and its retries
            return False
        return True


def combine_observers[Fact](first: Callable[[Fact], None], second: Callable[[Fact], None]) -> Callable[[Fact], None]:
    def observe(fact: Fact) -> None:
        first(fact)
        second(fact)

    return observe


def setup(config: Telemetry, service: Service, incarnation: str) -> Tracing:
    destination = environment.trace_destination(config)
    if destination is None:
        return Tracing(config, NoOpTracer())
    from opentelemetry.sdk.trace import SpanLimits, TracerProvider  # noqa: PLC0415

    from paceline.telemetry import sdk  # noqa: PLC0415  # slow to import

    rate_limit_sdk_logs()
    if service in {"draft", "verifier"}:
        # Workers follow the round's decision. Their only root spans are steps that contain a traced round, and dropping
        # one of those would leave dangling links.
        sampler = sdk.OverridableSampler(1.0)
    else:
        sampler = sdk.OverridableSampler(config.sample_ratio if service == "router" else None)
    resource = create_resource(service, incarnation)
    provider = TracerProvider(
        id_generator=sampler,
        sampler=sampler,
        resource=sdk.SharedResource(resource.attributes, resource.schema_url),
        shutdown_on_exit=False,
        span_limits=SpanLimits(max_span_attributes=128, max_links=MAX_LINKS, max_events=16),
    )
    max_queued = environment.batch_option("MAX_QUEUE_SIZE", QUEUE_SPANS)
    processor = sdk.CountingProcessor(
        sdk.create_exporter(config, destination, EXPORT_DEADLINE_S),
        max_queued=max_queued,
        batch_size=min(max_queued, environment.batch_option("MAX_EXPORT_BATCH_SIZE", BATCH_SPANS)),
        delay_ms=environment.batch_option("SCHEDULE_DELAY", SCHEDULE_DELAY_MS),
    )
    provider.add_span_processor(processor)
    tracer = provider.get_tracer("paceline", metadata.version("paceline"), names.SCHEMA_URL)
    return Tracing(config, tracer, enabled=True, _provider=provider, _processor=processor, _sampler=sampler)


def rate_limit_sdk_logs() -> None:
    for name in _SDK_LOGGERS:
        logging.getLogger(name).addFilter(_SDK_LOG_FILTER)  # adding it twice has no effect


def inject(span: Span) -> Trace:
    """Return the trace context that makes a remote span a child of ``span``."""
    carrier: dict[str, str] = {}
    _W3C.inject(carrier, set_span_in_context(span, Context()))
    return Trace(carrier["traceparent"], carrier.get("tracestate", "")) if carrier else NO_TRACE


def extract(trace: Trace) -> Context:
    """Return the context in which to start a child span. It is empty if ``trace`` is missing or malformed."""
    carrier = {"traceparent": trace.traceparent}
    if trace.tracestate:
        carrier["tracestate"] = trace.tracestate
    return _W3C.extract(carrier, Context())


def is_sampled(context: Context) -> bool:
    """Return whether the context's span is recorded, and hence whether its children will be."""
    return get_current_span(context).get_span_context().trace_flags.sampled


def safe_text(value: str) -> str:
    """Truncate a string attribute and make it valid UTF-8. One lone surrogate would fail the whole batch."""
    return value[:MAX_TEXT_CHARS].encode("utf-8", "replace").decode("utf-8")


def create_resource(service: Service, incarnation: str) -> Resource:
    """Return the attributes that identify this process in its spans and metrics. The environment's take precedence."""
    from opentelemetry.sdk.resources import OTELResourceDetector, Resource  # noqa: PLC0415  # slow to import

    defaults = {
        names.SERVICE_NAME: f"paceline-{service}",
        names.SERVICE_INSTANCE_ID: incarnation,
        names.SERVICE_VERSION: metadata.version("paceline"),
    }
    return Resource.create(defaults).merge(OTELResourceDetector().detect())
