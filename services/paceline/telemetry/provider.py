"""Where spans go: one provider per service, to an OTLP collector if there is one.

Nothing here is global, since a test process holds several services. Serving never waits for a collector: spans queue up
to ``QUEUE_SPANS``, then they are lost, and counted; a thread of its own sends them, each batch within
``EXPORT_DEADLINE_S``.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from importlib import metadata
from typing import TYPE_CHECKING, Literal, TypeVar

from opentelemetry.context import Context
from opentelemetry.trace import NoOpTracer, Span, SpanKind, Tracer, get_current_span, set_span_in_context
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from paceline.config.common import Telemetry
from paceline.telemetry import names
from paceline.types.messages import NO_TRACE, Trace

if TYPE_CHECKING:
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import TracerProvider

    from paceline.telemetry.sdk import CountingProcessor, Settled

Service = Literal["router", "draft", "verifier", "autoscaler"]
Fact = TypeVar("Fact")

QUEUE_SPANS = 2048
BATCH_SPANS = 64  # of at most 40 KB (see router_spans), so a message stays below the 4 MiB that collectors accept
SCHEDULE_DELAY_MS = 1000
EXPORT_DEADLINE_S = 5.0  # retries included
FLUSH_DEADLINE_S = 3.0
MAX_LINKS = 128  # the SDK keeps as many and drops the oldest beyond
MAX_ROUND_TOKENS = 65  # at most 64 draft tokens are verified, and the target adds one
MAX_TEXT_CHARS = 256  # of a string attribute; Jaeger's Elasticsearch index ignores longer ones
QUIET_S = 60.0  # a collector that is down, or a caller's broken trace context, is told about this often

_SDK_LOGGERS = (
    "opentelemetry.exporter.otlp.proto.grpc.exporter",
    "opentelemetry.exporter.otlp.proto.http.trace_exporter",
    "opentelemetry.sdk._shared_internal",
    "opentelemetry.trace.propagation.tracecontext",
    "opentelemetry.trace.span",
)
_W3C = TraceContextTextMapPropagator()


class Quiet(logging.Filter):
    """Lets one record through per logger, template and ``QUIET_S``: the SDK logs every batch it could not send."""

    def __init__(self) -> None:
        super().__init__()
        self._next: dict[tuple[str, str], float] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        key, now = (record.name, str(record.msg)), time.monotonic()
        if now < self._next.get(key, 0.0):
            return False
        if len(self._next) >= 64:  # a template with a value in it
            self._next.clear()
        self._next[key] = now + QUIET_S
        return True


_QUIET = Quiet()


class Tracing:
    """One service's tracer. Without a collector it is a no-op, and ``enabled`` tells callers to skip the work."""

    def __init__(
        self,
        config: Telemetry,
        tracer: Tracer,
        provider: TracerProvider | None = None,
        processor: CountingProcessor | None = None,
        settled: Settled | None = None,
    ) -> None:
        self.config, self.tracer = config, tracer
        self.enabled = provider is not None
        self._provider, self._processor, self._settled = provider, processor, settled

    @property
    def lost(self) -> int:
        """Spans that no collector got."""
        return 0 if self._processor is None else self._processor.lost

    def start_as(self, trace: Trace, name: str, parent: Context | None, kind: SpanKind, start_ns: int) -> Span:
        """Start a span that is kept whatever is sampled, with the ids that ``trace`` gives it, if any."""
        assert self._settled is not None, "only an enabled one is asked"
        _, trace_id, span_id, _ = (trace.traceparent or "0-0-0-0").split("-")
        self._settled.next = int(trace_id, 16), int(span_id, 16)
        try:
            return self.tracer.start_span(name, parent, kind, start_time=start_ns)
        finally:
            self._settled.next = None

    def shutdown(self, deadline_s: float = FLUSH_DEADLINE_S) -> bool:
        """Send what is queued; gives up after ``deadline_s``. Blocks: on an event loop, use ``asyncio.to_thread``.

        Returns:
            Whether everything was handed over in time. Later spans are dropped, later calls do nothing.
        """
        provider, self._provider = self._provider, None
        if provider is None or self._processor is None:
            return True
        # The SDK waits 30 s for its own thread and takes no other number, so it waits in a thread of ours.
        flusher = threading.Thread(target=provider.shutdown, name="paceline-telemetry-flush", daemon=True)
        flusher.start()
        flusher.join(deadline_s)
        if flusher.is_alive():
            self._processor.exporter.shutdown()  # cancels the call under way and ends its retries
            return False
        return True


def both(first: Callable[[Fact], None], second: Callable[[Fact], None]) -> Callable[[Fact], None]:
    """Two observers as one."""

    def tell(fact: Fact) -> None:
        first(fact)
        second(fact)

    return tell


def setup(config: Telemetry, service: Service, incarnation: str) -> Tracing:
    """The tracing of one service."""
    if not config.otlp_endpoint or config.level == "off":
        return Tracing(config, NoOpTracer())
    from opentelemetry.sdk.trace import SpanLimits, TracerProvider  # noqa: PLC0415

    from paceline.telemetry import sdk  # noqa: PLC0415  # see there

    quieten()
    # Only requests are sampled. Workers follow the round; the spans they root are steps in which a traced round rode,
    # and dropping one of those would leave links to nothing.
    settled = sdk.Settled(config.sample_ratio if service == "router" else 1.0)
    provider = TracerProvider(
        id_generator=settled,
        sampler=settled,
        resource=resource(service, incarnation),
        shutdown_on_exit=False,
        span_limits=SpanLimits(max_span_attributes=64, max_links=MAX_LINKS, max_events=16),
    )
    exporter = sdk.exporter_of(config, "trace", EXPORT_DEADLINE_S)
    processor = sdk.CountingProcessor(exporter, queue=QUEUE_SPANS, batch=BATCH_SPANS, delay_ms=SCHEDULE_DELAY_MS)
    provider.add_span_processor(processor)
    tracer = provider.get_tracer("paceline", metadata.version("paceline"), names.SCHEMA_URL)
    return Tracing(config, tracer, provider, processor, settled)


def quieten() -> None:
    """Have the SDK tell of a collector that does not answer now and then, not each time."""
    for name in _SDK_LOGGERS:
        logging.getLogger(name).addFilter(_QUIET)  # adding it twice has no effect


def inject(span: Span) -> Trace:
    """The trace context that makes a remote span a child of this one."""
    carrier: dict[str, str] = {}
    _W3C.inject(carrier, set_span_in_context(span, Context()))
    return Trace(carrier["traceparent"], carrier.get("tracestate", "")) if carrier else NO_TRACE


def extract(trace: Trace) -> Context:
    """The context to start a child in; an empty one if the trace is missing or malformed."""
    carrier = {"traceparent": trace.traceparent}
    if trace.tracestate:
        carrier["tracestate"] = trace.tracestate
    return _W3C.extract(carrier, Context())


def sampled(context: Context) -> bool:
    """Whether the context's span is recorded, so that its children will be."""
    return get_current_span(context).get_span_context().trace_flags.sampled


def text(value: str) -> str:
    """A string attribute: bounded, and always valid UTF-8, as one lone surrogate would lose the whole batch."""
    return value[:MAX_TEXT_CHARS].encode("utf-8", "replace").decode("utf-8")


def resource(service: Service, incarnation: str) -> Resource:
    """What tells this process's spans and figures from others'."""
    from opentelemetry.sdk.resources import Resource  # noqa: PLC0415  # see ``setup``

    return Resource.create(
        {
            names.SERVICE_NAME: f"paceline-{service}",
            names.SERVICE_INSTANCE_ID: incarnation,
            names.SERVICE_VERSION: metadata.version("paceline"),
        }
    )
