"""Traces of a router: their levels, what is kept though it wasn't sampled, exporters, and Jaeger's side of it."""

from __future__ import annotations

import asyncio
import json
from collections import Counter, defaultdict
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from aiohttp import test_utils, web
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from paceline.audit.reading import find_responses
from paceline.config.common import Telemetry
from paceline.router.headers import parse_baggage
from paceline.runtime.certificates import Certificates
from paceline.telemetry import names
from paceline.telemetry.provider import extract, is_sampled, setup
from paceline.telemetry.router_spans import TAIL_ROUNDS, OtelRouterSpans
from paceline.types.errors import Unavailable
from paceline.types.facts import Pairing
from paceline.types.params import SamplingParams
from paceline.types.requests import Resume
from paceline_client import Generation, Speculation

from tests.pki import Authority
from tests.unit.provenance.kit import run, watched
from tests.unit.router.router_workers import ScriptedDraft
from tests.unit.telemetry.telemetry_collector import Collector, Received, collecting
from tests.unit.telemetry.telemetry_kit import CALLER, REQUEST, completed, fact
from tests.unit.telemetry.test_telemetry_provider import serve
from tests.waiting import FOREVER_S, PATIENCE_S


def jaeger_of(spans: list[Received]) -> test_utils.RawTestServer:
    """Answers as Jaeger's query API does; ``make traces`` holds the command to a real one."""
    traces = defaultdict(list)
    for each in reversed(spans):
        tags = [{"key": k, "value": json.dumps(v) if isinstance(v, list) else v} for k, v in each.attributes.items()]
        parent = [{"refType": "CHILD_OF", "spanID": each.span.parent_span_id.hex()}]
        span = {"spanID": each.span.span_id.hex(), "operationName": each.name, "references": parent, "tags": tags}
        traces[each.span.trace_id.hex()].append(span)

    async def answer(request: web.BaseRequest) -> web.Response:
        wanted = json.loads(request.query.get("tags", "{}")).items()
        ids = {each.span.trace_id.hex() for each in spans if wanted and wanted <= each.attributes.items()}
        data = [{"traceID": each, "spans": traces[each]} for each in ids | ({request.url.name} & traces.keys())]
        return web.json_response({"data": data or None}, status=200 if data or wanted else 404)

    return test_utils.RawTestServer(answer)


def authors(answer: Generation) -> list[tuple[int, str, str]]:
    return [(t.id, t.proposer_model_id or t.verifier_model_id, t.source.value) for t in answer.tokens]


async def test_traces_of_200_answers_have_every_token_though_a_draft_worker_dies(tmp_path: Path) -> None:
    drafts, places = [ScriptedDraft(), ScriptedDraft(incarnation="d-2")], asyncio.Semaphore(16)
    kinds = (Speculation("fixed", 3, "ngram"), Speculation("fixed", 5, "model"), Speculation(), Speculation("off"))
    async with watched(tmp_path, drafts, {"level": "round"}) as it:

        async def ask(n: int) -> Generation:
            async with places:
                if n == 100:
                    await drafts[0].kill()
                return await it.client.generate("abc", max_tokens=9, request_id=f"{n:032}", speculation=kinds[n % 4])

        answers = await asyncio.gather(*map(ask, range(200)))
    traced: dict[bytes, list[Any]] = defaultdict(list)
    for each in it.collector.named(names.ROUND):
        arrays = (each.attributes[f"paceline.token.{name}"] for name in ("ids", "model_ids", "sources"))
        traced[each.span.parent_span_id] += zip(*arrays, strict=True)
        assert not [name for name in each.attributes if name.startswith("gen_ai.")]
    by_request = {s.attributes[names.REQUEST_ID]: traced[s.span.span_id] for s in it.collector.named(names.GENERATE)}
    assert by_request == {answer.started.request_id: authors(answer) for answer in answers}
    request_id = answers[101].started.request_id
    async with jaeger_of(it.collector.spans) as jaeger:
        for wanted in (request_id, find_responses(tmp_path, request_id)[0].request["trace_id"]):
            told = json.loads((await run(f"trace {wanted} --jaeger {jaeger.make_url('')} --json")).stdout)
            assert [(t["id"], t["model"], t["source"]) for t in told["tokens"]] == authors(answers[101])
        assert "scripted×" in (await run(f"trace {request_id} --jaeger {jaeger.make_url('')}")).stdout
        assert "not sampled" in (await run(f"trace other --jaeger {jaeger.make_url('')}")).stderr
    assert "expected Jaeger's query API" in (await run("trace other --jaeger http://127.0.0.1:1")).stderr


async def traced(trouble: str = "", rounds: int = 2, **settings: Any) -> tuple[Collector, bool]:
    """Of one request; and whether workers were to make spans."""
    async with collecting() as collector:
        slow_s = 1e-9 if trouble == "slow" else FOREVER_S
        spans = OtelRouterSpans(
            tracing := setup(Telemetry(otlp_endpoint=collector.endpoint, slow_s=slow_s, **settings), "router", "i")
        )
        request = replace(REQUEST, resume=Resume((), (), 0, "", 0, "s") if trouble == "resumed" else None)
        handle = spans.start_request(replace(request, trace=CALLER) if "level" in settings else request)
        spans.bind_session(handle, "s", SamplingParams())
        for number in range(1, rounds + 1):
            told = fact(handle.trace(), number=number)
            assert told.committed is not None
            committed = replace(told.committed, verdict=replace(told.committed.verdict, lossy=trouble == "lossy"))
            pairing = Pairing(verifier_incarnation=str(trouble == "moved" and number))
            spans.round_ended(replace(told, committed=committed, pairing=pairing))
        spans.end_request(handle, Unavailable() if trouble == "failed" else completed(), drifted=trouble == "drift")
        await asyncio.to_thread(tracing.shutdown, PATIENCE_S)
    assert all(each.span.trace_id.hex() in handle.trace().traceparent for each in collector.spans)
    return collector, is_sampled(extract(handle.trace()))


@pytest.mark.parametrize(("level", "count"), [(False, 0), ("request", 1), ("round", 3), ("step", 3)])
async def test_levels(level: object, count: int) -> None:
    collector, workers = await traced(level=level)
    assert (len({each.span.span_id for each in collector.spans}), workers) == (count, level == "step")


@pytest.mark.parametrize("trouble", ["", "slow", "failed", "lossy", "resumed", "moved", "drift"])
async def test_trouble_is_traced_though_nothing_is_sampled(trouble: str) -> None:
    collector, _ = await traced(trouble, sample_ratio=0)
    assert Counter(each.name for each in collector.spans) == ({names.GENERATE: 1, names.ROUND: 2} if trouble else {})


async def test_what_is_cut_is_counted() -> None:
    collector, _ = await traced("slow", TAIL_ROUNDS + 44, sample_ratio=0)
    told = collector.one(names.GENERATE).attributes
    assert (told["paceline.cut.rounds"], told["paceline.cut.authors"]) == (44, 900 - 128)


@pytest.mark.parametrize(("status", "lost"), [(200, 0), (403, 4)])
async def test_otlp_over_https_with_headers_and_what_it_refuses_is_counted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status: int, lost: int
) -> None:
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", Authority().issue(tmp_path / "other", "x").ca_file)
    files, collector = Authority().issue(tmp_path, "127.0.0.1"), Collector()

    async def take(request: web.BaseRequest) -> web.Response:
        if (request.path, request.headers["x-key"]) == ("/otlp/v1/traces", "secret"):
            await collector.Export(ExportTraceServiceRequest.FromString(await request.read()), None)
        return web.Response(status=status)

    server = test_utils.RawTestServer(take)
    await server.start_server(ssl=Certificates(files.model_copy(update={"ca_file": ""}), "tls").https())
    config = Telemetry(
        otlp_endpoint=str(server.make_url("/otlp")),
        otlp_protocol="http",
        otlp_headers={"X-Key": "secret"},
        otlp_ca_file=files.ca_file,
    )
    serve(tracing := setup(config, "router", "i"), 1)
    await asyncio.to_thread(tracing.shutdown, PATIENCE_S)
    await server.close()
    assert (len(collector.spans), tracing.lost) == (4, lost)


def test_baggage_is_read_as_far_as_it_is_well_formed() -> None:
    assert parse_baggage({"baggage": f"a=1%2C2;p=q, b = x ,,=,c,d={'x' * 257},é=1"}) == {"a": "1,2", "b": "x"}
    assert len(parse_baggage({"baggage": ",".join(f"{n}=1" for n in range(1000))})) == 64
