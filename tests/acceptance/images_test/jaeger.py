"""Stands in for the chart's Jaeger 2 image: ``python -m MODULE PROGRAM ADDRESS`` runs until Jaeger exits.

The Jaeger on conda-forge predates OTLP, so this process receives the spans and passes them on in Zipkin's format.
"""

from __future__ import annotations

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import httpx
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as service_pb2
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2_grpc as service_grpc

from bench.lib.otlp_collector import ReceivedSpan, decode_spans
from tests.waiting import PATIENCE_S

OTLP_PORT, QUERY_PORT = 4317, 16686
_ZIPKIN_ADDRESS = "127.0.0.1:9411"  # in the pod's own network namespace


def to_zipkin(received: ReceivedSpan) -> dict[str, Any]:
    span = received.span
    return {
        "traceId": span.trace_id.hex(),
        "id": span.span_id.hex(),
        "parentId": span.parent_span_id.hex() or None,
        "name": span.name,
        "timestamp": span.start_time_unix_nano // 1000,
        "duration": max(1, (span.end_time_unix_nano - span.start_time_unix_nano) // 1000),
        "localEndpoint": {"serviceName": received.resource["service.name"]},
        "tags": {
            key: value if isinstance(value, str) else json.dumps(value) for key, value in received.attributes.items()
        },
    }


class Relay(service_grpc.TraceServiceServicer):
    def __init__(self) -> None:
        self._zipkin = httpx.Client(base_url=f"http://{_ZIPKIN_ADDRESS}", timeout=PATIENCE_S, trust_env=False)

    def Export(  # noqa: N802
        self, request: service_pb2.ExportTraceServiceRequest, context: Any
    ) -> service_pb2.ExportTraceServiceResponse:
        self._zipkin.post("/api/v2/spans", json=list(map(to_zipkin, decode_spans(request)))).raise_for_status()
        return service_pb2.ExportTraceServiceResponse()


def main(program: str, address: str) -> int:
    with subprocess.Popen([program, f"--collector.zipkin.host-port={_ZIPKIN_ADDRESS}", "--log-level=error"]) as jaeger:
        server = grpc.server(ThreadPoolExecutor(4))
        service_grpc.add_TraceServiceServicer_to_server(Relay(), server)
        server.add_insecure_port(f"{address}:{OTLP_PORT}")
        server.start()
        return jaeger.wait()


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
