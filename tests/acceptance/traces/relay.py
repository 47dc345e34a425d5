"""Receives OTLP and passes the spans on in Zipkin's format, because the Jaeger on conda-forge predates OTLP.

Zipkin has only string tags, so numbers and arrays arrive as their JSON. Links between spans are lost.
"""

import json
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import grpc
import httpx
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as service_pb2
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2_grpc as service_grpc
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status
from paceline.telemetry import names

from bench.lib.otlp_collector import ReceivedSpan, decode_attributes, decode_spans
from tests.support.waiting import PATIENCE_S

_to_json = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False).encode


class Relay(service_grpc.TraceServiceServicer):
    def __init__(self, zipkin: httpx.Client) -> None:
        self._zipkin = zipkin
        self.largest_export_bytes = 0

    def Export(  # noqa: N802
        self, request: service_pb2.ExportTraceServiceRequest, context: Any
    ) -> service_pb2.ExportTraceServiceResponse:
        self.largest_export_bytes = max(self.largest_export_bytes, request.ByteSize())
        self._zipkin.post("/api/v2/spans", json=list(map(_to_zipkin, decode_spans(request)))).raise_for_status()
        return service_pb2.ExportTraceServiceResponse()


@contextmanager
def relaying(otlp_address: str, zipkin_address: str) -> Iterator[Relay]:
    """Serve OTLP with gRPC's default message limit, which is also a collector's."""
    with httpx.Client(base_url=f"http://{zipkin_address}", timeout=PATIENCE_S, trust_env=False) as zipkin:
        relay = Relay(zipkin)
        server = grpc.server(ThreadPoolExecutor(1))
        service_grpc.add_TraceServiceServicer_to_server(relay, server)
        server.add_insecure_port(otlp_address)
        server.start()
        try:
            yield relay
        finally:
            server.stop(None).wait(PATIENCE_S)


def _to_zipkin(received: ReceivedSpan) -> dict[str, Any]:
    span = received.span
    tags = _as_strings(received.attributes)
    if span.status.code == Status.STATUS_CODE_ERROR:
        tags |= {"error": "true", "otel.status_code": "ERROR", "otel.status_description": span.status.message}
    return {
        "traceId": span.trace_id.hex(),
        "id": span.span_id.hex(),
        "parentId": span.parent_span_id.hex() or None,
        "name": span.name,
        "timestamp": span.start_time_unix_nano // 1000,
        "duration": max(1, (span.end_time_unix_nano - span.start_time_unix_nano) // 1000),
        "localEndpoint": {"serviceName": received.resource[names.SERVICE_NAME]},
        "tags": tags,
        "annotations": list(map(_to_annotation, span.events)),
    }


def _to_annotation(event: Span.Event) -> dict[str, Any]:
    """Jaeger shows an annotation that is a JSON object of strings as a log with those fields."""
    fields = {"event": event.name} | _as_strings(decode_attributes(event.attributes))
    return {"timestamp": event.time_unix_nano // 1000, "value": _to_json(fields)}


def _as_strings(attributes: Mapping[str, Any]) -> dict[str, str]:
    return {key: value if isinstance(value, str) else _to_json(value) for key, value in attributes.items()}
