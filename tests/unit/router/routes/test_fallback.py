"""A route's fallbacks answer when its model cannot, and every record of the request says so."""

import asyncio
import json
from dataclasses import replace

import pytest
from paceline.cli.operations.status import route_and_budget_lines
from paceline.common.files.prompts import Prompt
from paceline.common.types.errors import NotFound, Unavailable
from paceline.common.types.facts import RequestFact
from paceline.common.types.requests import Committed, FailedModel, Quota, Request, Resume, RouteChoice, Started
from paceline.evaluation.conversations import PromptOptions, run_conversation
from paceline.router.audit.reading import find_responses
from paceline.router.http.app import http_app
from paceline.router.metrics import RouterMetrics
from paceline.router.tenants.auth import OPEN
from paceline.telemetry import names
from paceline.telemetry.provider import setup
from paceline.telemetry.registry import MetricRegistry
from paceline.telemetry.router_spans import OtelRouterSpans
from paceline_client import Speculation

from tests.support.waiting import PATIENCE_S, bounded, until
from tests.unit.cli.provenance.kit import run
from tests.unit.router.router_kit import PROMPT, ask, collect
from tests.unit.router.routes.kit import WITH_FALLBACK, complete, key_of, models_up, router, verifiers, write_routes
from tests.unit.router.test_router_metrics import parse
from tests.unit.telemetry.telemetry_collector import collecting


def answered_by(response):
    assert response.status_code == 200, response.text
    return response.json()["model"], response.headers.get("x-paceline-fallback")


async def test_the_fallback_answers_while_the_primary_is_dead_and_traffic_then_returns(tmp_path):
    async with verifiers() as (big, small), router(tmp_path, (big, small), WITH_FALLBACK) as served:
        assert answered_by(await complete(served)) == ("big", None)
        big.script.pause = True
        waiting = [asyncio.create_task(complete(served)) for _ in range(8)]
        await until(lambda: big.opened >= 9)
        await big.kill()
        responses = await asyncio.gather(*waiting, *(complete(served) for _ in range(24)))
        assert set(map(answered_by, responses)) == {("small", "unavailable")}
        route = responses[0].json()["paceline"]["route"]
        assert (route["alias"], route["failed"]) == ("assistant", [{"model": "big", "reason": "unavailable"}])
        generation = await served.sdk.generate("abc", model="assistant", max_tokens=2)
        assert generation.started.route.failed == (("big", "unavailable"),)
        assert (await complete(served, model="big")).status_code == 503  # fallback is opt-in
        big.script.pause = False
        await big.start(int(big.address.rpartition(":")[2]))
        await until(lambda: "big" in models_up(served))
        assert answered_by(await complete(served)) == ("big", None)


@pytest.mark.parametrize(("fault", "reason"), [("overloaded", "overloaded"), ("silent", "first_token_timeout")])
async def test_a_fallback_is_recorded_in_the_stream_the_trace_and_the_audit_log(tmp_path, fault, reason):
    route = WITH_FALLBACK | ({"first_token_timeout_s": 0.2} if fault == "silent" else {})
    async with collecting() as collector, verifiers() as (big, small):
        tracing = setup(collector.config(), "router", "i")
        async with router(tmp_path, (big, small), route, spans=OtelRouterSpans(tracing)) as served:
            setattr(big.script, fault, True)
            response = await complete(served, stream=True)
            assert served.router.stats()["under_way"] == 0
        await asyncio.to_thread(tracing.shutdown, PATIENCE_S)
    chunks = [json.loads(line[6:]) for line in response.text.split("\n\n") if line.startswith("data: {")]
    assert ({chunk["model"] for chunk in chunks}, response.headers["x-paceline-fallback"]) == ({"small"}, reason)
    (span,) = (span for span in collector.named(names.GENERATE) if names.ROUTE_FALLBACK in span.attributes)
    wanted = (names.REQUEST_MODEL, names.RESPONSE_MODEL, names.ROUTE_FALLBACK, names.ROUTE_FAILED_MODELS)
    assert [span.attributes[name] for name in wanted] == ["assistant", "small", reason, "big"]
    assert {other.span.trace_id for other in collector.spans} == {span.span.trace_id}
    request_id = response.headers["x-request-id"]
    assert [found.request["model"] for found in find_responses(tmp_path / "audit", request_id)] == ["big", "small"]
    assert f"FALLBACK after big ({reason})" in (await run(f"audit {request_id} --folder {tmp_path}/audit")).stdout


async def headers_of_a_keep_alive(served):
    """Start a stream, and disconnect once its headers have arrived."""
    inbox, headers = asyncio.Queue(), {}
    body = {"model": "assistant", "prompt": "abc", "max_tokens": 4, "stream": True}
    inbox.put_nowait({"type": "http.request", "body": json.dumps(body).encode()})

    async def send(message):
        headers.update((name.decode(), value.decode()) for name, value in message.get("headers", ()))
        inbox.put_nowait({"type": "http.disconnect"})

    scope = {"type": "http", "method": "POST", "path": "/v1/completions"}
    scope["headers"] = [(b"content-type", b"application/json")]
    await bounded(http_app(served.router, OPEN, keep_alive_s=1e-9)(scope, inbox.get, send))
    return headers.get("x-paceline-route"), headers.get("x-paceline-fallback")


async def test_a_keep_alive_before_the_first_token_sends_the_route_headers(tmp_path):
    async with verifiers() as (big, small), router(tmp_path, (big, small), WITH_FALLBACK) as served:
        big.script.silent = small.script.silent = True
        assert await headers_of_a_keep_alive(served) == ("assistant", None)
        await big.kill()
        await until(lambda: models_up(served) == {"small"})
        assert await headers_of_a_keep_alive(served) == ("assistant", "unavailable")


async def test_there_is_no_fallback_after_the_first_token(tmp_path):
    async with verifiers() as (big, small), router(tmp_path, (big, small), WITH_FALLBACK) as served:
        events = served.router.generate(ask(4000, model="assistant"))
        assert [type(await anext(events)) for _ in range(2)] == [Started, Committed]
        await big.kill()
        with pytest.raises(Unavailable):
            [event async for event in events]
        assert small.opened == 0


async def test_only_listed_reasons_fall_back_and_the_primarys_error_is_the_one_reported(tmp_path):
    route = WITH_FALLBACK | {"fallback_on": ["unavailable"]}
    async with verifiers(context_length=64) as (big, small), router(tmp_path, (big, small), route) as served:
        big.script.overloaded = True
        assert (await complete(served)).status_code == 429
        assert (await complete(served, prompt="a" * 5000)).status_code == 400
        assert small.opened == 0
        await big.kill()
        await until(lambda: models_up(served) == {"small"})
        too_long_for_the_fallback = await complete(served, prompt="a" * 100)
        assert (too_long_for_the_fallback.status_code, "big" in too_long_for_the_fallback.text) == (503, True)


async def test_token_ids_never_reach_a_model_with_another_tokenizer(tmp_path):
    async with verifiers(tokenizer_fingerprint="other") as workers, router(tmp_path, workers, WITH_FALLBACK) as served:
        workers[0].script.overloaded = True
        assert answered_by(await complete(served)) == ("small", "overloaded")
        for fields in ({"prompt": [97, 98]}, {"logit_bias": {"97": 1}}):
            assert (await complete(served, **fields)).status_code == 429


async def test_routes_and_fallbacks_respect_a_tenants_models(tmp_path):
    tenants = {"large": {"models": ["big"]}, "cheap": {"models": ["small"]}, "none": {"models": []}, "any": {}}
    async with verifiers() as (big, small), router(tmp_path, (big, small), WITH_FALLBACK, tenants) as served:
        big.script.overloaded = True
        statuses = {tenant: (await complete(served, tenant)).status_code for tenant in tenants}
        assert statuses == {"large": 429, "cheap": 200, "none": 404, "any": 200}
        assert "big" not in (await complete(served, "none")).text
        assert (await complete(served, "large", model="small")).status_code == 404
        assert answered_by(await complete(served, "cheap", model="")) == ("small", None)
        listed = await served.http.get("/v1/models", headers={"x-api-key": key_of("large")})
        routes_to = {card["id"]: card["paceline"].get("routes_to") for card in listed.json()["data"]}
        assert routes_to == {"big": None, "assistant": ["big"]}


async def test_a_route_named_after_its_model_does_not_reroute_a_resume_or_an_admins_replay(tmp_path):
    route = {"model": "big", "rules": [{"name": "all", "model": "small"}]}
    write_routes(tmp_path / "routes.yaml", route, routes={"big": route}, default="big")
    async with verifiers() as workers, router(tmp_path, workers, routes_file=str(tmp_path / "routes.yaml")) as served:
        requests = {
            "small": [ask(2, model="big"), ask(2), ask(2, model="big", baggage={"paceline.replay_of": "r"})],
            "big": [
                ask(2, model="big", baggage={"paceline.replay_of": "r"}, admin=True),
                ask(2, model="big", tokens=None, resume=Resume(PROMPT, (97,), 1, "class-a", 1, "s-1")),
            ],
        }
        for model, group in requests.items():
            assert [(await collect(served.router, request))[0].model for request in group] == [model] * len(group)
        assert [model.id for model in await served.sdk.models()].count("big") == 1
        with pytest.raises(NotFound):  # a resume skips the rules, but not the permissions
            await collect(served.router, replace(requests["big"][-1], quota=Quota(models=frozenset({"small"}))))


async def test_an_edit_applies_without_a_restart_and_an_invalid_one_is_ignored(tmp_path):
    async with verifiers() as workers, router(tmp_path, workers, {"model": "big"}) as served:
        assert (await served.http.post("/tokenize", json={"model": "assistant", "prompt": "ab"})).json()["count"] == 2
        write_routes(tmp_path / "routes.yaml", {"model": "small"}, "v2")
        await until(lambda: served.router.stats()["routes"]["version"].startswith("v2@"))
        write_routes(tmp_path / "routes.yaml", {"modle": "big"}, "v3")
        await until(lambda: served.router.stats()["routes"]["refusal"])
        body = (await complete(served)).json()
        assert (body["model"], body["paceline"]["route"]["version"][:3]) == ("small", "v2@")
        assert "REFUSED" in "".join(route_and_budget_lines({"stats": served.router.stats()}))
        write_routes(tmp_path / "routes.yaml", {"model": "never-started"}, "v4")
        await until(lambda: not served.router.stats()["routes"]["refusal"])
        assert (await complete(served)).status_code == 503
        assert "no verifier is up for never-started" in "".join(
            route_and_budget_lines({"stats": served.router.stats()})
        )


async def test_eval_refuses_to_measure_a_fallback(tmp_path):
    async with verifiers() as (big, small), router(tmp_path, (big, small), WITH_FALLBACK) as served:
        big.script.overloaded = True
        with pytest.raises(Unavailable, match="answered by the fallback small"):
            await run_conversation(served.sdk, Prompt(("a",)), Speculation("off"), PromptOptions(2, model="assistant"))


def test_only_fallbacks_that_answered_are_counted():
    metrics = RouterMetrics(MetricRegistry(), "none")
    request = Request(route=RouteChoice("assistant", "v", failed=(FailedModel("big", "overloaded"),)))
    for delivered_tokens in (0, 3):
        metrics.request_ended(RequestFact(request=request, outcome=GeneratorExit(), delivered_tokens=delivered_tokens))
    assert parse(metrics.pages()["/metrics"]())["paceline_route_fallbacks_total", "assistant", "overloaded"] == 1
