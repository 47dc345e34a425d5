"""The ``OTEL_*`` variables, with the real SDK and collectors on loopback."""

import asyncio

import grpc
import pytest
from aiohttp import test_utils, web
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2_grpc as service_grpc
from paceline.common.config.common import Telemetry
from paceline.common.runtime.rpc.certificates import Certificates
from paceline.telemetry import metering, names
from paceline.telemetry.environment import destination
from paceline.telemetry.provider import extract, setup

from tests.support.pki import Authority
from tests.support.waiting import FOREVER_S, PATIENCE_S, until
from tests.unit.telemetry.telemetry_collector import Collector, collecting
from tests.unit.telemetry.telemetry_kit import CALLER, UNSAMPLED


@pytest.fixture
def otel(monkeypatch):
    """Set variables, named without OTEL_, and with OTLP for EXPORTER_OTLP."""

    def set_variables(**values):
        for name, value in values.items():
            monkeypatch.setenv(f"OTEL_{name.replace('OTLP', 'EXPORTER_OTLP')}", str(value))

    return set_variables


async def export(config=None, count=1):
    """Export spans and a metric, and return the number of spans lost."""
    config = config or Telemetry()
    tracing, meters = setup(config, "verifier", "i"), metering.setup(config, "verifier", "i")
    for _ in range(count):
        tracing.tracer.start_span("x").end()
    meters.meter.create_counter("n").add(1)
    for signal in (tracing, meters):
        await asyncio.to_thread(signal.shutdown, PATIENCE_S)
    return tracing.lost


@pytest.mark.parametrize(
    ("variables", "config", "expected"),
    [
        ({}, {}, None),
        ({"OTLP_ENDPOINT": ""}, {}, None),
        ({"OTLP_METRICS_ENDPOINT": "http://c:1"}, {}, None),
        ({"OTLP_ENDPOINT": "http://c:1", "TRACES_EXPORTER": "None"}, {}, None),
        ({"SDK_DISABLED": "TRUE"}, {"otlp_endpoint": "http://c:1"}, None),
        ({"TRACES_EXPORTER": "otlp"}, {}, "grpc http://localhost:4317"),
        ({"TRACES_EXPORTER": "otlp", "OTLP_PROTOCOL": "http/protobuf"}, {}, "http http://localhost:4318/v1/traces"),
        ({"OTLP_ENDPOINT": "http://[::1]:4317/"}, {}, "grpc http://[::1]:4317/"),
        ({"OTLP_ENDPOINT": "http://c:4318"}, {}, "http http://c:4318/v1/traces"),
        ({"OTLP_ENDPOINT": "https://c/otlp/"}, {}, "http https://c/otlp/v1/traces"),
        ({"OTLP_ENDPOINT": "c:1"}, {}, "grpc https://c:1"),
        ({"OTLP_TRACES_ENDPOINT": "grpc://c:1", "OTLP_TRACES_INSECURE": "true"}, {}, "grpc http://c:1"),
        ({"OTLP_ENDPOINT": "http://a:1", "OTLP_TRACES_ENDPOINT": "http://c/t"}, {}, "http http://c/t"),
        (
            {"OTLP_ENDPOINT": "http://c:1", "OTLP_PROTOCOL": "http/protobuf"},
            {"otlp_protocol": "grpc"},
            "grpc http://c:1",
        ),
        (
            {"OTLP_TRACES_ENDPOINT": "http://a:1", "OTLP_PROTOCOL": "http/protobuf", "TRACES_EXPORTER": "none"},
            {"otlp_endpoint": "http://c:1"},
            "grpc http://c:1",
        ),
    ],
)
def test_the_destination_of_traces(otel, variables, config, expected):
    otel(**variables)
    found = destination(Telemetry(**config), "traces")
    assert (found and f"{found.protocol} {found.url}") == expected


def test_timeouts_are_milliseconds(otel):
    otel(OTLP_ENDPOINT="http://c:1", OTLP_TIMEOUT=2500, OTLP_TRACES_TIMEOUT=500, METRIC_EXPORT_TIMEOUT=9000)
    assert [destination(Telemetry(), signal).timeout_s(5) for signal in ("traces", "metrics")] == [0.5, 2.5]


@pytest.mark.parametrize("metrics", ["otlp", "none"])
async def test_the_endpoint_alone_turns_export_on_and_the_resource_is_the_environments(otel, metrics):
    async with collecting() as collector:
        otel(OTLP_ENDPOINT=collector.endpoint, METRICS_EXPORTER=metrics, OTLP_COMPRESSION="none", OTLP_INSECURE="")
        otel(SERVICE_NAME="mine", RESOURCE_ATTRIBUTES="service.name=other,service.version=7,zone=a%20b")
        await export()
    expected = {names.SERVICE_NAME: "mine", names.SERVICE_VERSION: "7", names.SERVICE_INSTANCE_ID: "i", "zone": "a b"}
    assert expected.items() <= collector.one("x").resource.items()
    assert collector.metrics.resource == (collector.one("x").resource if metrics == "otlp" else {})


async def test_http_with_headers_compression_and_mutual_tls(otel, tmp_path):
    files, seen = Authority().issue(tmp_path, "127.0.0.1"), set()

    async def handle(request):
        seen.add((request.path, request.headers["x-key"], request.headers.get("content-encoding")))
        return web.Response()

    server = test_utils.RawTestServer(handle)
    await server.start_server(ssl=Certificates(files, "tls").https())
    otel(OTLP_ENDPOINT=server.make_url(""), OTLP_METRICS_ENDPOINT=server.make_url("/m"), OTLP_PROTOCOL="http/protobuf")
    otel(OTLP_HEADERS="x-key=a%20b", OTLP_METRICS_HEADERS="x-key=c", OTLP_TRACES_COMPRESSION="gzip")
    otel(OTLP_CERTIFICATE=files.ca_file, OTLP_CLIENT_CERTIFICATE=files.cert_file, OTLP_CLIENT_KEY=files.key_file)
    await export()
    await server.close()
    assert seen == {("/v1/traces", "a b", "gzip"), ("/m", "c", None)}


async def test_grpc_with_mutual_tls_and_a_configured_ca(otel, tmp_path):
    files, collector, server = Authority().issue(tmp_path, "127.0.0.1"), Collector(), grpc.aio.server()
    service_grpc.add_TraceServiceServicer_to_server(collector, server)
    port = server.add_secure_port("127.0.0.1:0", Certificates(files, "tls").server())
    await server.start()
    otel(OTLP_TRACES_ENDPOINT=f"https://127.0.0.1:{port}", OTLP_COMPRESSION="gzip")
    otel(OTLP_CERTIFICATE=Authority().issue(tmp_path / "other", "x").ca_file)
    otel(OTLP_CLIENT_CERTIFICATE=files.cert_file, OTLP_CLIENT_KEY=files.key_file)
    lost = await export(Telemetry(otlp_ca_file=files.ca_file))
    await server.stop(None)
    assert (len(collector.spans), lost) == (1, 0)


@pytest.mark.parametrize(
    ("sampler", "service", "ratio", "expected"),
    [
        ("always_on", "router", None, [True, True, True]),
        ("always_off", "router", None, [False, False, False]),
        ("traceidratio", "router", None, [False, False, False]),
        ("parentbased_traceidratio", "router", None, [False, True, False]),
        ("always_off", "router", 1, [True, True, False]),
        ("always_on", "verifier", None, [True, True, False]),
    ],
)
async def test_the_sampler_for_a_root_a_sampled_and_an_unsampled_parent(otel, sampler, service, ratio, expected):
    async with collecting() as collector:
        otel(OTLP_ENDPOINT=collector.endpoint, TRACES_SAMPLER=sampler, TRACES_SAMPLER_ARG=0)
        tracing = setup(Telemetry(sample_ratio=ratio), service, "i")
        parents = (None, extract(CALLER), extract(UNSAMPLED))
        assert [tracing.tracer.start_span("x", parent).is_recording() for parent in parents] == expected
        assert tracing.enabled == ((sampler, ratio) != ("always_off", None))  # enabled includes tail sampling
        await asyncio.to_thread(tracing.shutdown)


async def test_batch_settings(otel):
    async with collecting() as collector:
        otel(OTLP_ENDPOINT=collector.endpoint, BSP_MAX_EXPORT_BATCH_SIZE=2, BSP_SCHEDULE_DELAY=int(1000 * FOREVER_S))
        await export(count=6)
        assert len(collector.message_bytes) == 3
        otel(BSP_MAX_QUEUE_SIZE=1)  # below the batch size, which the SDK would refuse
        tracing = setup(Telemetry(), "router", "i")
        tracing.tracer.start_span("y").end()
        await until(lambda: collector.named("y"), "a full batch")
        await asyncio.to_thread(tracing.shutdown)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("OTLP_TRACES_ENDPOINT", "http://user:secret@[c"),
        ("OTLP_PROTOCOL", "http/json"),
        ("OTLP_HEADERS", "Bearer secret"),
        ("OTLP_COMPRESSION", "zstd"),
        ("OTLP_TIMEOUT", "10s"),
        ("OTLP_CERTIFICATE", "missing.pem"),
        ("TRACES_SAMPLER", "xray"),
        ("TRACES_EXPORTER", "otlp,console"),
        ("SDK_DISABLED", "1"),
        ("BSP_MAX_QUEUE_SIZE", "0"),
        ("METRIC_EXPORT_INTERVAL", "-1"),
        ("ATTRIBUTE_VALUE_LENGTH_LIMIT", "many"),
        ("PROPAGATORS", "b3"),
    ],
)
async def test_an_unsupported_value_gets_one_warning_and_export_continues(otel, caplog, name, value):
    async with collecting() as collector:
        otel(OTLP_ENDPOINT=collector.endpoint, **{name: value})
        await export()
    (warning,) = caplog.messages
    assert f"{name}: expected " in warning
    assert "secret" not in warning
    assert collector.spans
    assert collector.metrics.latest


async def test_a_local_collector_bypasses_the_proxy(otel, monkeypatch):
    paths = []

    async def handle(request):
        paths.append(request.raw_path)  # a proxy gets the whole URL
        return web.Response()

    async with collecting() as collector, test_utils.RawTestServer(handle) as server:
        monkeypatch.setenv("http_proxy", str(server.make_url("")))
        monkeypatch.setenv("no_proxy", "")
        otel(OTLP_TRACES_ENDPOINT=collector.endpoint)
        otel(OTLP_METRICS_ENDPOINT=server.make_url("/m"), OTLP_METRICS_PROTOCOL="http/protobuf")
        await export()
    assert (len(collector.spans), set(paths)) == (1, {"/m"})
