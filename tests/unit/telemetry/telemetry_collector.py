"""An OTLP collector on the test's event loop. It stores the spans and metrics that it receives as plain values."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import grpc
from opentelemetry.proto.collector.metrics.v1 import metrics_service_pb2 as metrics_pb2
from opentelemetry.proto.collector.metrics.v1 import metrics_service_pb2_grpc as metrics_grpc
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as service_pb2
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2_grpc as service_grpc
from paceline.common.config.common import Telemetry

from bench.lib.otlp_collector import ReceivedSpan, decode_attributes, decode_spans

SeriesKey = tuple[str, *tuple[str, ...]]  # a metric's name, then the values of its attributes


@dataclass
class MetricsCollector(metrics_grpc.MetricsServiceServicer):
    """Keeps the latest value of every series."""

    latest: dict[SeriesKey, int] = field(default_factory=dict)
    resource: Mapping[str, Any] = field(default_factory=dict)

    async def Export(  # noqa: N802
        self, request: metrics_pb2.ExportMetricsServiceRequest, context: Any
    ) -> metrics_pb2.ExportMetricsServiceResponse:
        for group in request.resource_metrics:
            self.resource = decode_attributes(group.resource.attributes)
            for metric in (metric for scope in group.scope_metrics for metric in scope.metrics):
                for point in getattr(metric, str(metric.WhichOneof("data"))).data_points:
                    self.latest[metric.name, *decode_attributes(point.attributes).values()] = point.as_int
        return metrics_pb2.ExportMetricsServiceResponse()


@dataclass
class Collector(service_grpc.TraceServiceServicer):
    """Keeps every span, and the size of every export request."""

    endpoint: str = ""
    metrics: MetricsCollector = field(default_factory=MetricsCollector)
    spans: list[ReceivedSpan] = field(default_factory=list)
    message_bytes: list[int] = field(default_factory=list)

    async def Export(  # noqa: N802
        self, request: service_pb2.ExportTraceServiceRequest, context: Any
    ) -> service_pb2.ExportTraceServiceResponse:
        self.message_bytes.append(request.ByteSize())
        self.spans.extend(decode_spans(request))
        return service_pb2.ExportTraceServiceResponse()

    def named(self, name: str) -> list[ReceivedSpan]:
        return [span for span in self.spans if span.name == name]

    def one(self, name: str) -> ReceivedSpan:
        (span,) = self.named(name)
        return span

    def config(self, sample_ratio: float = 1.0) -> Telemetry:
        return Telemetry(otlp_endpoint=self.endpoint, sample_ratio=sample_ratio, level="step")


@asynccontextmanager
async def collecting() -> AsyncIterator[Collector]:
    """Run a collector on a free port, with the message limit that collectors have by default."""
    collector = Collector()
    server = grpc.aio.server(options=[("grpc.max_receive_message_length", 4 * 1024 * 1024)])
    service_grpc.add_TraceServiceServicer_to_server(collector, server)  # type: ignore[no-untyped-call]
    metrics_grpc.add_MetricsServiceServicer_to_server(collector.metrics, server)  # type: ignore[no-untyped-call]
    collector.endpoint = f"http://127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        yield collector
    finally:
        await server.stop(None)
