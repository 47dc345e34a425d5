"""Predicted outputs through the frontends, resumes, failover and routes."""

import json

import pytest
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.requests import Resume
from paceline.router.audit.reading import find_responses
from paceline.router.http.requests import parse_chat
from paceline.router.tenants.meter import Meter
from paceline.router.tenants.rate_limit import RateLimit
from paceline_client import InvalidRequestError

from tests.support.waiting import until
from tests.unit.router.router_kit import PROMPT, ask, cluster, collect, completed
from tests.unit.router.router_workers import CONTEXT, FILES, ScriptedDraft, ScriptedVerifier, VerifierScript, plain
from tests.unit.router.routes.kit import WITH_FALLBACK, complete, router, verifiers

OUTPUT = plain(PROMPT, 20, 1)
PREDICTED = bytes(OUTPUT).decode() + "12345"


def predicting(content, **fields):
    return {"prediction": {"type": "content", "content": content}, "seed": 1, "max_tokens": 20, **fields}


def counts(body):
    details = body["usage"]["completion_tokens_details"]
    return details["accepted_prediction_tokens"], details["rejected_prediction_tokens"]


@pytest.mark.parametrize(
    ("prediction", "field"),
    [
        ("x", "prediction"),
        ({"content": "x"}, "prediction.type"),
        ({"type": "file", "content": "x"}, "prediction.type"),
        ({"type": "content"}, "prediction.content"),
        ({"type": "content", "content": None}, "prediction.content"),
        ({"type": "content", "content": "\ud800"}, "prediction.content"),
        ({"type": "content", "content": [1]}, "prediction.content.0"),
        ({"type": "content", "content": [{"type": "image_url"}]}, "prediction.content.0.type"),
        ({"type": "content", "content": "x", "more": 1}, "prediction.more"),
    ],
)
def test_a_malformed_prediction_is_rejected(prediction, field):
    with pytest.raises(InvalidRequest) as caught:
        parse_chat({"messages": [{"role": "user", "content": "x"}], "prediction": prediction})
    assert caught.value.field == field


async def test_every_frontend_reports_usage_without_billing_rejected_tokens(tmp_path):
    parts = [{"type": "text", "text": text} for text in (PREDICTED[:7], PREDICTED[7:])]
    async with verifiers() as workers, router(tmp_path, workers, WITH_FALLBACK) as served:
        body = (await complete(served, **predicting(parts, n=2))).json()
        assert (counts(body), body["usage"]["total_tokens"]) == ((40, 10), 43)
        stream = await complete(served, **predicting(PREDICTED, stream=True, stream_options={"include_usage": True}))
        assert counts(json.loads(stream.text.split("data: ")[-2])) == (20, 5)
        assert counts((await complete(served, **predicting(""))).json()) == (0, 0)
        usage = (await served.sdk.generate("abc", model="big", seed=1, max_tokens=20, prediction=PREDICTED)).usage
        assert (usage.accepted_prediction_tokens, usage.rejected_prediction_tokens) == (20, 5)
        rate = RateLimit(None, 100, lambda: 0.0)
        assert [
            event async for event in served.router.generate(ask(20, model="big", prediction=PREDICTED), Meter(rate))
        ]
        assert rate.headers()["x-ratelimit-remaining-tokens"] == "77"


async def test_a_prediction_must_fit_the_context(tmp_path):
    async with verifiers() as workers, router(tmp_path, workers, WITH_FALLBACK) as served:
        assert counts((await complete(served, **predicting("1" * CONTEXT))).json()) == (0, CONTEXT)
        for size in (CONTEXT + 1, 20 * CONTEXT):
            response = await complete(served, **predicting("1" * size, stream=True))
            assert (response.status_code, response.json()["error"]["param"]) == (400, "prediction")
        with pytest.raises(InvalidRequestError, match="prediction"):
            await served.sdk.generate("abc", model="big", prediction="1" * (CONTEXT + 1))


async def test_a_fallback_uses_its_own_tokenizer_and_context(tmp_path):
    lowercasing = json.loads(FILES["tokenizer.json"]) | {"normalizer": {"type": "Lowercase"}}
    files = FILES | {"tokenizer.json": json.dumps(lowercasing).encode()}
    fields = predicting(PREDICTED.upper().ljust(100))
    async with verifiers(files=files, context_length=64) as workers, router(tmp_path, workers, WITH_FALLBACK) as served:
        assert counts((await complete(served, **fields)).json()) == (0, 100)
        workers[0].script.overloaded = True
        assert counts((await complete(served, **fields)).json()) == (20, 44)


@pytest.mark.parametrize(("content", "recorded"), [("text", PREDICTED), ("ids", None), ("hashes", None)])
async def test_the_audit_log_follows_the_content_policy(tmp_path, content, recorded):
    async with verifiers() as workers, router(tmp_path, workers, WITH_FALLBACK, content=content) as served:
        await complete(served, **predicting(PREDICTED, request_id="r"))
    (response,) = find_responses(tmp_path / "audit", "r")
    assert response.request.get("prediction") == recorded


@pytest.mark.parametrize("num_received", [9, 20])
async def test_usage_covers_the_output_before_a_resume(num_received):
    resume = Resume(PROMPT, OUTPUT[:num_received], 1, "class-a", 1, "s")
    async with cluster([ScriptedVerifier()]) as served:
        end = completed(await collect(served, ask(20, tokens=None, resume=resume, prediction=PREDICTED)))
    assert (end.accepted_prediction_tokens, end.rejected_prediction_tokens) == (20, 5)


async def test_the_prediction_moves_with_the_session_and_never_reaches_a_verifier():
    verifier, drafts = ScriptedVerifier(VerifierScript(pause=True)), [ScriptedDraft(), ScriptedDraft(incarnation="d-2")]
    async with cluster([verifier], drafts) as served:
        events = served.generate(ask(20, prediction=PREDICTED))
        session_id = (await anext(events)).session_id
        assert verifier.sessions[session_id].opening.prediction == ()
        for _ in drafts:
            await until(lambda: any(worker.sessions for worker in drafts))
            holder = next(worker for worker in drafts if worker.sessions)
            assert bytes(holder.sessions[session_id].opening.prediction).decode() == PREDICTED
            await holder.kill()
        await events.aclose()
