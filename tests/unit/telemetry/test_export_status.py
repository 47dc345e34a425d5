"""Mistakes in the trace endpoint are named by `paceline serve`, `paceline status` and `paceline trace`."""

import asyncio
import socket
from contextlib import asynccontextmanager, closing, suppress

import grpc
import pytest
from aiohttp import test_utils, web
from paceline.cli.serving.trace_export import reporting_export
from paceline.common.config.common import Telemetry
from paceline.telemetry import names
from paceline.telemetry.export_status import check_export

from tests.support.scripted_model import Script, running_replica, scripted_workers
from tests.support.waiting import PATIENCE_S, until
from tests.unit.cli.provenance.fake_jaeger import fake_jaeger
from tests.unit.cli.provenance.kit import run
from tests.unit.cli.provenance.test_traces import trace_request
from tests.unit.telemetry.telemetry_collector import collecting


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", str(round(1000 * PATIENCE_S)))


@asynccontextmanager
async def http_server(respond):
    async def handle(request):
        return respond(request)

    async with test_utils.RawTestServer(handle) as server:
        yield f"http://127.0.0.1:{server.port}"


def web_page():
    return http_server(lambda _: web.Response(text="<html>", content_type="text/html"))


def http_collector():
    return http_server(lambda request: web.Response(status=200 if request.path == "/v1/traces" else 404))


def other_http_server():
    return http_server(lambda _: web.Response(status=404))


@asynccontextmanager
async def grpc_collector():
    async with collecting() as collector:
        yield collector.endpoint


@asynccontextmanager
async def other_grpc_server():
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    yield f"http://127.0.0.1:{port}"
    await server.stop(None)


@asynccontextmanager
async def closed_port():
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{bound.getsockname()[1]}"


async def problem_of(endpoint, **settings):
    return (await asyncio.to_thread(check_export, Telemetry(otlp_endpoint=endpoint, **settings))).problem


@pytest.mark.parametrize(
    ("server", "protocol", "cause"),
    [
        (grpc_collector, "grpc", ""),
        (http_collector, "http", ""),
        (grpc_collector, "http", "otlp_protocol"),
        (http_collector, "grpc", "otlp_protocol"),
        (web_page, "grpc", "use the OTLP port"),
        (web_page, "http", "Jaeger's UI"),
        (closed_port, "grpc", "nothing listens"),
        (closed_port, "http", "nothing listens"),
        (other_grpc_server, "grpc", "not an OTLP collector"),
        (other_http_server, "http", "not an OTLP collector"),
        (other_http_server, "grpc", "use the OTLP port"),
    ],
)
async def test_each_mistake_has_its_cause(server, protocol, cause):
    async with server() as endpoint:
        problem = await problem_of(endpoint, otlp_protocol=protocol)
    assert cause in problem if cause else not problem


@pytest.mark.parametrize(("server", "protocol"), [(grpc_collector, "grpc"), (http_collector, "http")])
async def test_tls_to_a_plain_port_is_named(server, protocol):
    async with server() as endpoint:
        assert "https://" in await problem_of(endpoint.replace("http", "https"), otlp_protocol=protocol)


async def test_a_silent_collector_is_named(monkeypatch):
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "50")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        for protocol in ("grpc", "http"):
            assert "no answer" in await problem_of(
                f"http://127.0.0.1:{silent.getsockname()[1]}", otlp_protocol=protocol
            )


async def test_credentials_are_sent_and_never_shown(monkeypatch):
    async with http_server(lambda request: web.Response(status=200 if "key" in request.headers else 401)) as endpoint:
        config = Telemetry(otlp_endpoint=endpoint.replace("//", "//user:secret@") + "/?secret", otlp_protocol="http")
        line = str(await asyncio.to_thread(check_export, config))
        assert "refuses the credentials" in line
        assert "secret" not in line
        assert not await problem_of(endpoint, otlp_protocol="http", otlp_headers={"Key": "1"})
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "key=1")
        assert not await problem_of(endpoint, otlp_protocol="http")


async def test_serve_reports_each_change_once():
    lines, statuses = [], [200]
    async with reporting_export(Telemetry(), lines.append):
        assert not lines

    async def answer(reader, writer):  # aiohttp's shutdown would wait for a check that has just connected
        with closing(writer), suppress(ConnectionError):
            await reader.read(65536)
            writer.write(b"HTTP/1.0 %d X\r\n\r\n" % statuses[-1])

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    endpoint = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    config = Telemetry(otlp_endpoint=endpoint, otlp_protocol="http")
    async with server, reporting_export(config, lines.append, interval_s=0.01):
        statuses.append(503)
        await until(lambda: len(lines) == 2)
        statuses.append(200)
        await until(lambda: len(lines) == 3)
    assert lines[0] == lines[2] == f"exported to {endpoint}/v1/traces over HTTP"
    assert "HTTP status 503" in lines[1]


@asynccontextmanager
async def router_exporting_to(endpoint):
    settings = {"telemetry": Telemetry(otlp_endpoint=endpoint)}
    async with scripted_workers(Script("ok")) as workers, running_replica(workers | settings) as running:
        yield running.address, running.url


@pytest.mark.parametrize(("is_set", "cause"), [(True, "use the OTLP port"), (False, "OTEL_EXPORTER_OTLP_ENDPOINT")])
async def test_status_and_trace_name_the_cause(is_set, cause):
    async with (
        web_page() as endpoint,
        router_exporting_to(endpoint if is_set else "") as (address, http),
        fake_jaeger([], "v3 only") as jaeger,
    ):
        assert cause in (await run(f"status --address {address} --http {http}")).stdout
        error = (await run(f"trace r --http {http} --jaeger {jaeger.make_url('')}")).stderr
    assert cause in error
    assert "not sampled" not in error


async def test_trace_prints_a_summary_before_the_tokens():
    collector, _ = await trace_request()
    trace_id = collector.one(names.GENERATE).span.trace_id.hex()
    async with fake_jaeger(collector.spans, "v3 only") as jaeger, closed_port() as http:
        command = f"trace {trace_id} --http {http} --jaeger {jaeger.make_url('')}"
        summary, details = [(await run(command + option)).stdout.split("\n\n")[0] for option in ("", " --details")]
    assert len(summary.splitlines()) <= 10 < len(details.splitlines())
    assert "output tokens" in summary
