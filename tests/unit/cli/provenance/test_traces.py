"""Router traces: levels, tail sampling, exporters and the ``paceline trace`` command."""

import asyncio
import json
from collections import Counter, defaultdict
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from aiohttp import test_utils, web
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from paceline.common.config.common import Telemetry
from paceline.common.runtime.rpc.certificates import Certificates
from paceline.common.types.errors import Unavailable
from paceline.common.types.facts import VerifierChange
from paceline.common.types.params import SamplingParams
from paceline.common.types.requests import Resume
from paceline.router.audit.reading import find_responses
from paceline.router.headers import parse_baggage
from paceline.telemetry import names
from paceline.telemetry.provider import extract, is_sampled, setup
from paceline.telemetry.round_spans import TAIL_ROUNDS
from paceline.telemetry.router_spans import OtelRouterSpans
from paceline_client import Generation, Speculation

from tests.support.pki import Authority
from tests.support.waiting import FOREVER_S, PATIENCE_S
from tests.unit.cli.provenance.fake_jaeger import VERSIONS, fake_jaeger
from tests.unit.cli.provenance.kit import run, watched
from tests.unit.router.router_workers import ScriptedDraft
from tests.unit.telemetry.telemetry_collector import Collector, collecting
from tests.unit.telemetry.telemetry_kit import CALLER, REQUEST, completed, fact
from tests.unit.telemetry.test_telemetry_provider import serve


def provenance(response: Generation) -> list[tuple[int, str, str]]:
    return [(t.id, t.proposer_model_id or t.verifier_model_id, t.source.value) for t in response.tokens]


async def test_traces_of_200_requests_have_every_token_though_a_draft_worker_dies(tmp_path: Path) -> None:
    drafts, slots = [ScriptedDraft(), ScriptedDraft(incarnation="d-2")], asyncio.Semaphore(16)
    kinds = (Speculation("fixed", 3, "ngram"), Speculation("fixed", 5, "model"), Speculation(), Speculation("off"))
    async with watched(tmp_path, drafts, {"level": "round"}, content="text") as env:

        async def generate(n: int) -> Generation:
            async with slots:
                if n == 100:
                    await drafts[0].kill()
                return await env.client.generate("abc", max_tokens=9, request_id=f"{n:032}", speculation=kinds[n % 4])

        responses = await asyncio.gather(*map(generate, range(200)))
    by_parent: dict[bytes, list[Any]] = defaultdict(list)
    for received in env.collector.named(names.ROUND):
        arrays = (received.attributes[f"paceline.token.{name}"] for name in ("ids", "model_ids", "sources"))
        by_parent[received.span.parent_span_id] += zip(*arrays, strict=True)
        assert not [name for name in received.attributes if name.startswith("gen_ai.")]
    by_request = {
        s.attributes[names.REQUEST_ID]: by_parent[s.span.span_id] for s in env.collector.named(names.GENERATE)
    }
    assert by_request == {response.started.request_id: provenance(response) for response in responses}
    request_id = responses[101].started.request_id
    trace_id = find_responses(tmp_path, request_id)[0].request["trace_id"]
    as_released = [span for span in env.collector.spans if span.name in {names.GENERATE, names.ROUND}]
    for spans, version in product((env.collector.spans, as_released), VERSIONS):
        async with fake_jaeger(spans, version) as jaeger:
            trace = f"trace --http http://127.0.0.1:1 --jaeger {jaeger.make_url('')}"
            for wanted in (request_id, trace_id):
                output = json.loads((await run(f"{trace} {wanted} --json")).stdout)
                assert [(t["id"], t["model"], t["source"]) for t in output["tokens"]] == provenance(responses[101])
                assert output["trace_id"] == trace_id
            assert "scripted×" in (await run(f"{trace} {request_id}")).stdout
            assert "not sampled" in (await run(f"{trace} other")).stderr
            assert "another --service" in (await run(f"{trace} {request_id} --service other")).stderr
    assert "expected Jaeger's query API" in (await run("trace other --jaeger http://127.0.0.1:1")).stderr


async def test_trace_escapes_control_characters_and_finds_a_renamed_service(monkeypatch) -> None:
    monkeypatch.setenv("OTEL_SERVICE_NAME", "gateway")
    collector, _ = await trace_request()
    attributes = collector.one(names.GENERATE).attributes
    attributes |= {names.REQUEST_ID: "r", "output": "\x1b]0;title\x07\x9b2J\r"}
    async with fake_jaeger(collector.spans, "v3 only") as jaeger:
        for option in ("--details", "--json"):
            addresses = f"--http http://127.0.0.1:1 --jaeger {jaeger.make_url('')}"
            output = (await run(f"trace r --service gateway {addresses} {option}")).stdout
            assert "0;title" in output
            assert output.replace("\n", "").isprintable()


@pytest.mark.parametrize("body", ["<html>", "[]", "null", '{"result": 1, "data": [1]}'])
async def test_trace_reports_a_server_that_is_not_jaeger(body) -> None:
    async def handle(request):
        return web.Response(text=body)

    async with test_utils.RawTestServer(handle) as server:
        assert "expected Jaeger's query API" in (await run(f"trace r --jaeger {server.make_url('')}")).stderr


async def trace_request(anomaly: str = "", rounds: int = 2, **settings: Any) -> tuple[Collector, bool]:
    """Trace one request. Return the collector, and whether workers would record spans for it."""
    async with collecting() as collector:
        slow_s = 1e-9 if anomaly == "slow" else FOREVER_S
        spans = OtelRouterSpans(
            tracing := setup(Telemetry(otlp_endpoint=collector.endpoint, slow_s=slow_s, **settings), "router", "i")
        )
        request = replace(REQUEST, resume=Resume((), (), 0, "", 0, "s") if anomaly == "resumed" else None)
        handle = spans.start_request(replace(request, trace=CALLER) if "sample_ratio" not in settings else request)
        spans.bind_session(handle, "s", SamplingParams())
        for number in range(1, rounds + 1):
            round_fact = fact(handle.trace(), number=number)
            assert round_fact.committed is not None
            committed = replace(
                round_fact.committed, verdict=replace(round_fact.committed.verdict, lossy=anomaly == "lossy")
            )
            placement = VerifierChange("it died") if anomaly == "moved" and number == 2 else None
            spans.rounds_ended([replace(round_fact, committed=committed, placement=placement)])
        spans.end_request(handle, Unavailable() if anomaly == "failed" else completed(), drifted=anomaly == "drift")
        await asyncio.to_thread(tracing.shutdown, PATIENCE_S)
    assert all(received.span.trace_id.hex() in handle.trace().traceparent for received in collector.spans)
    return collector, is_sampled(extract(handle.trace()))


@pytest.mark.parametrize(
    ("level", "counts"), [("request", [1, 0, 0]), ("phase", [1, 1, 0]), ("round", [1, 1, 2]), ("step", [1, 1, 2])]
)
async def test_the_level_selects_the_spans(level, counts) -> None:
    collector, workers_sampled = await trace_request(level=level)
    assert [len(collector.named(name)) for name in (names.GENERATE, names.DECODE, names.ROUND)] == counts
    assert len({received.span.span_id for received in collector.spans}) == len(collector.spans)
    assert workers_sampled == (level == "step")


def test_an_unquoted_off_turns_tracing_off() -> None:
    assert not setup(Telemetry(otlp_endpoint="http://127.0.0.1:1", level=False), "router", "i").enabled


@pytest.mark.parametrize("anomaly", ["", "slow", "failed", "lossy", "resumed", "moved", "drift"])
async def test_anomalous_requests_are_traced_even_if_not_sampled(anomaly: str) -> None:
    collector, _ = await trace_request(anomaly, sample_ratio=0, level="round")
    counts = Counter(received.name for received in collector.spans)
    assert (counts[names.GENERATE], counts[names.ROUND], bool(counts)) == ((1, 2, True) if anomaly else (0, 0, False))


async def test_truncated_rounds_and_authors_are_counted() -> None:
    collector, _ = await trace_request("slow", TAIL_ROUNDS + 44, sample_ratio=0, level="round")
    attributes = collector.one(names.GENERATE).attributes
    assert (attributes["paceline.cut.rounds"], attributes["paceline.cut.authors"]) == (44, 900 - 128)
    assert attributes[names.TOKENS_BY_MODEL] == "small×600 big×300"


@pytest.mark.parametrize(("status", "lost"), [(200, 0), (403, 1)])
async def test_otlp_over_https_sends_headers_and_counts_rejected_spans(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status: int, lost: int
) -> None:
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", Authority().issue(tmp_path / "other", "x").ca_file)
    files, collector = Authority().issue(tmp_path, "127.0.0.1"), Collector()

    async def handle(request: web.BaseRequest) -> web.Response:
        if (request.path, request.headers["x-key"]) == ("/otlp/v1/traces", "secret"):
            await collector.Export(ExportTraceServiceRequest.FromString(await request.read()), None)
        return web.Response(status=status)

    server = test_utils.RawTestServer(handle)
    await server.start_server(ssl=Certificates(files.model_copy(update={"ca_file": ""}), "tls").https())
    config = Telemetry(
        otlp_endpoint=str(server.make_url("/otlp")),
        otlp_protocol="http",
        otlp_headers={"X-Key": "secret"},
        otlp_ca_file=files.ca_file,
        level="request",
    )
    serve(tracing := setup(config, "router", "i"), 1)
    await asyncio.to_thread(tracing.shutdown, PATIENCE_S)
    await server.close()
    assert (len(collector.spans), tracing.lost) == (1, lost)


def test_malformed_baggage_entries_are_skipped_and_the_count_is_bounded() -> None:
    assert parse_baggage({"baggage": f"a=1%2C2;p=q, b = x ,,=,c,d={'x' * 257},é=1"}) == {"a": "1,2", "b": "x"}
    assert len(parse_baggage({"baggage": ",".join(f"{n}=1" for n in range(1000))})) == 64
