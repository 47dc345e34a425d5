"""An OTLP/gRPC collector in this process, which stores the spans that it receives as plain values."""

from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Self

import grpc
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as service_pb2
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2_grpc as service_grpc
from opentelemetry.proto.common.v1.common_pb2 import AnyValue, KeyValue
from opentelemetry.proto.trace.v1.trace_pb2 import Span

_STOP_TIMEOUT_S = 240.0


@dataclass(frozen=True)
class ReceivedSpan:
    span: Span
    resource: Mapping[str, Any]
    attributes: Mapping[str, Any]

    @property
    def name(self) -> str:
        return self.span.name

    @property
    def links(self) -> list[bytes]:
        return [link.span_id for link in self.span.links]


class ThreadedCollector(service_grpc.TraceServiceServicer):
    """A collector on a free port. It has its own threads, so it does not depend on the caller's event loop."""

    def __init__(self) -> None:
        self._spans: list[ReceivedSpan] = []
        self._server = grpc.server(ThreadPoolExecutor(4))
        service_grpc.add_TraceServiceServicer_to_server(self, self._server)  # type: ignore[no-untyped-call]
        self.endpoint = f"http://127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"

    def __enter__(self) -> Self:
        self._server.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._server.stop(None).wait(_STOP_TIMEOUT_S)

    def Export(  # noqa: N802
        self, request: service_pb2.ExportTraceServiceRequest, context: Any
    ) -> service_pb2.ExportTraceServiceResponse:
        self._spans.extend(decode_spans(request))
        return service_pb2.ExportTraceServiceResponse()

    @property
    def spans(self) -> list[ReceivedSpan]:
        """A copy, because the server's threads keep appending."""
        return list(self._spans)

    def trace(self, trace_id: str) -> list[ReceivedSpan]:
        return [span for span in self.spans if span.span.trace_id.hex() == trace_id]

    def linked_to(self, span_ids: set[bytes]) -> list[ReceivedSpan]:
        """Return the spans that link to any of ``span_ids``."""
        return [span for span in self.spans if span_ids & set(span.links)]

    def describe_recent_spans(self) -> str:
        return f"the last spans were {sorted(span.name for span in self.spans[-50:])}"


def decode_spans(request: service_pb2.ExportTraceServiceRequest) -> list[ReceivedSpan]:
    spans: list[ReceivedSpan] = []
    for group in request.resource_spans:
        resource = decode_attributes(group.resource.attributes)
        for scope in group.scope_spans:
            spans.extend(ReceivedSpan(span, resource, decode_attributes(span.attributes)) for span in scope.spans)
    return spans


def decode_attributes(pairs: Iterable[KeyValue]) -> dict[str, Any]:
    return {pair.key: _decode_value(pair.value) for pair in pairs}


def _decode_value(value: AnyValue) -> Any:
    kind = value.WhichOneof("value")
    if kind == "array_value":
        return [_decode_value(item) for item in value.array_value.values]
    return getattr(value, kind) if kind else None
