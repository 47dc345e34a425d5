"""The HTTP frontend, tested with the OpenAI client over a real socket."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from math import ceil
from typing import Any

import openai
import pytest
from paceline.common.runtime.http.server import HttpServer
from paceline.common.runtime.machine.ports import shared_socket
from paceline.common.types import errors
from paceline.common.types.messages import Finish, FinishReason
from paceline.common.types.params import SpeculationMode
from paceline.common.types.requests import Quota
from paceline.router.http.app import http_app
from paceline.router.tenants.auth import OPEN, Caller, Keys

from tests.support.http_clients import plain_http_client
from tests.support.waiting import bounded
from tests.unit.router.scripted_router import ScriptedRouter

TEXT = "Once upon a time."


@asynccontextmanager
async def served(router: ScriptedRouter, keys: Keys = OPEN) -> AsyncIterator[str]:
    """Serve the router over HTTP and yield the base URL."""
    bound: socket.socket = shared_socket("127.0.0.1", 0)
    port = bound.getsockname()[1]
    app = http_app(router, keys, pages={"/metrics": lambda: "some 1\n"})
    server = HttpServer(app, bound, grace_s=1)
    await server.start()
    try:
        yield f"http://127.0.0.1:{port}"
    finally:
        await server.stop()


@asynccontextmanager
async def client_of(router: ScriptedRouter, keys: Keys = OPEN, key: str = "none") -> AsyncIterator[openai.AsyncOpenAI]:
    http = openai.DefaultAsyncHttpxClient(verify=False)  # loading CA certificates takes longer than most tests
    async with (
        served(router, keys) as url,
        openai.AsyncOpenAI(base_url=f"{url}/v1", api_key=key, max_retries=0, http_client=http) as client,
    ):
        yield client


async def test_completion() -> None:
    router = ScriptedRouter()
    async with client_of(router) as client:
        raw = await client.completions.with_raw_response.create(
            model="fake", prompt="Tell", max_tokens=9, temperature=0, seed=2**64 - 1, stop=["END"], user="u"
        )
        response = raw.parse()
    assert response.choices[0].text == TEXT
    assert response.choices[0].finish_reason == "stop"
    assert response.id == "cmpl-" + raw.headers["x-request-id"]
    assert response.object == "text_completion"
    assert response.system_fingerprint == "fp_" + "c" * 16
    assert response.usage is not None
    assert (response.usage.prompt_tokens, response.usage.completion_tokens, response.usage.total_tokens) == (3, 9, 12)
    [request] = router.requests
    assert (request.text, request.tokens, request.messages, request.tenant) == ("Tell", None, None, "default")
    sampling = request.sampling
    assert (sampling.temperature, sampling.seed, sampling.max_tokens, sampling.stop) == (0, 2**64 - 1, 9, ("END",))
    assert not router.closed.is_set()


async def test_completion_stream_without_usage() -> None:
    async with client_of(ScriptedRouter()) as client:
        stream = await client.completions.create(model="fake", prompt=[5, 6], stream=True)
        chunks = [chunk async for chunk in stream]
    assert "".join(chunk.choices[0].text for chunk in chunks) == TEXT
    assert [chunk.choices[0].finish_reason for chunk in chunks] == [None] * 4 + ["stop"]
    assert len({chunk.id for chunk in chunks}) == 1
    assert all("metrics" not in chunk.model_dump() for chunk in chunks)


async def test_chat() -> None:
    router = ScriptedRouter(finish=Finish(FinishReason.LENGTH))
    messages: list[Any] = [
        {"role": "developer", "content": "Be brief."},
        {"role": "user", "content": [{"type": "text", "text": "Tell"}, {"type": "text", "text": "me"}]},
        {"role": "assistant", "content": "What?", "refusal": None, "tool_calls": None},
        {"role": "user", "content": "A story."},
    ]
    async with client_of(router) as client:
        response = await client.chat.completions.create(model="fake", messages=messages, max_completion_tokens=5)
    assert response.choices[0].message.content == TEXT
    assert response.choices[0].finish_reason == "length"
    assert response.id.startswith("chatcmpl-")
    [request] = router.requests
    assert request.messages == (
        ("system", "Be brief."),
        ("user", ("Tell", "me")),
        ("assistant", "What?"),
        ("user", "A story."),
    )
    assert request.sampling.max_tokens == 5


async def test_chat_stream_with_usage() -> None:
    router = ScriptedRouter()
    async with client_of(router) as client:
        stream = await client.chat.completions.create(
            model="fake",
            messages=[{"role": "user", "content": "hi"}],
            stream=True,
            stream_options={"include_usage": True},
        )
        chunks = [chunk async for chunk in stream]
    *body, last = chunks
    assert body[0].choices[0].delta.role == "assistant"
    assert "".join(chunk.choices[0].delta.content or "" for chunk in body) == TEXT
    assert body[-1].choices[0].finish_reason == "stop"
    assert all(chunk.usage is None for chunk in body)
    assert last.choices == []
    assert last.usage is not None
    assert last.usage.completion_tokens == 9
    assert last.model_dump()["metrics"]["speculative_decoding"]["num_spec_steps"] == 3
    assert not router.closed.is_set()


async def test_extension_fields() -> None:
    router = ScriptedRouter()
    extra = {
        "top_k": 5,
        "min_p": 0.1,
        "stop_token_ids": [3],
        "ignore_eos": True,
        "verification_mode": "agreement",
        "speculation": {"mode": "fixed", "max_draft_tokens": 3, "drafter": "ngram"},
    }
    headers = {"traceparent": f"00-{'a' * 32}-{'b' * 16}-01", "tracestate": "v=1", "x-request-id": "mine-1"}
    async with client_of(router) as client:
        response = await client.completions.create(model="", prompt="x", extra_body=extra, extra_headers=headers)
    [request] = router.requests
    sampling, speculation = request.sampling, request.speculation
    assert (sampling.top_k, sampling.min_p, sampling.stop_token_ids, sampling.ignore_eos) == (5, 0.1, (3,), True)
    assert (speculation.mode, speculation.max_draft_tokens, speculation.drafter) == (SpeculationMode.FIXED, 3, "ngram")
    assert (request.trace.traceparent, request.trace.tracestate) == (headers["traceparent"], "v=1")
    assert (response.id[:5], response.id.partition("~")[2]) == ("cmpl-", "mine-1")


async def test_disconnect_cancels_a_streaming_request() -> None:
    router = ScriptedRouter(hold=True)
    async with client_of(router) as client:
        stream = await client.completions.create(model="fake", prompt="x", stream=True)
        async for _ in stream:
            break
        assert not router.closed.is_set()
        await stream.close()
        await bounded(router.closed.wait())


async def test_disconnect_cancels_a_non_streaming_request() -> None:
    router = ScriptedRouter(hold=True)
    async with served(router) as url, plain_http_client() as client:
        call = asyncio.create_task(client.post(f"{url}/v1/completions", json={"prompt": "x"}))
        await router.asked.wait()
        call.cancel()
        await bounded(router.closed.wait())


REFUSALS = [
    (errors.InvalidRequest("top_k", expected="a number", got=-1), openai.BadRequestError, "top_k", "invalid_value"),
    (errors.Unsupported("grammar", got="x"), openai.BadRequestError, "grammar", "unsupported_parameter"),
    (errors.Unauthenticated("who?"), openai.AuthenticationError, None, "invalid_api_key"),
    (errors.NotFound("no model 'x'"), openai.NotFoundError, None, "model_not_found"),
    (errors.StaleLease("newer"), openai.ConflictError, None, "stale_lease"),
    (errors.Overloaded("full", retry_after_s=1.2), openai.RateLimitError, None, "rate_limit_exceeded"),
    (errors.DeadlineExceeded("late"), openai.InternalServerError, None, "timeout"),
    (errors.Unavailable("no target"), openai.InternalServerError, None, "service_unavailable"),
    (errors.Leaving("soon gone"), openai.InternalServerError, None, "service_unavailable"),
    (KeyError("secret"), openai.InternalServerError, None, "internal_error"),
]


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(("error", "kind", "param", "code"), REFUSALS)
async def test_each_error_has_its_status_before_anything_is_sent(
    error: Exception, kind: type[openai.APIStatusError], param: str | None, code: str, stream: bool
) -> None:
    async with client_of(ScriptedRouter(refuse=error)) as client:
        with pytest.raises(kind) as caught:
            await client.completions.create(model="fake", prompt="x", stream=stream)
    body: Any = caught.value.body
    assert set(body) == {"message", "type", "param", "code"}
    assert (body["param"], body["code"]) == (param, code)
    assert "secret" not in body["message"]
    assert caught.value.response.headers["x-request-id"]
    seconds = error.retry_after_s if isinstance(error, errors.PacelineError) else None
    assert caught.value.response.headers.get("retry-after") == (None if seconds is None else str(ceil(seconds)))


async def read_into(texts: list[str], stream: Any) -> None:
    async for chunk in stream:
        texts.append(chunk.choices[0].text)  # noqa: PERF401 - keeps the chunks received before an error


async def test_mid_stream_error_omits_done() -> None:
    router = ScriptedRouter(fail=errors.Unavailable("the target is gone"))
    async with client_of(router) as client:
        stream = await client.completions.create(model="fake", prompt="x", stream=True)
        texts: list[str] = []
        with pytest.raises(openai.APIError, match="the target is gone"):
            await read_into(texts, stream)
        assert "".join(texts) == TEXT
    async with served(router) as url, plain_http_client() as http:
        text = (await http.post(f"{url}/v1/completions", json={"prompt": "x", "stream": True})).text
    assert "[DONE]" not in text
    assert text.rstrip().splitlines()[-1].startswith('data: {"error":')


async def test_models_health_and_status() -> None:
    router = ScriptedRouter()
    async with (
        client_of(router) as client,
        served(router) as url,
        plain_http_client(url) as http,
    ):
        [model] = (await client.models.list()).data
        assert (await client.models.retrieve(model.id)).id == "fake"
        with pytest.raises(openai.NotFoundError):
            await client.models.retrieve("other/model")
        status = (await http.get("/internal/status")).json()
        assert status["models"][0]["paceline"]["verifiers"] == 1
        assert status["stats"] == {"sessions": 0}
        assert status["pid"]
        assert (await http.get("/readyz")).status_code == 200
        router.served = ()
        assert (await http.get("/readyz")).status_code == 503
        assert (await http.get("/healthz")).status_code == 200
        assert (await http.get("/metrics")).text == "some 1\n"


async def test_all_routes_except_health_require_a_key() -> None:
    acme = Caller("acme", quota=Quota(3))
    keys = Keys({"2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b": acme})  # "secret"
    router = ScriptedRouter()
    async with served(router, keys) as url, plain_http_client(url) as http:
        for path in ("/v1/models", "/v1/models/fake", "/internal/status", "/metrics"):
            response = await http.get(path)
            assert (response.status_code, response.json()["error"]["code"]) == (401, "invalid_api_key"), path
        assert (await http.post("/v1/completions", json={"prompt": "x"})).status_code == 401
        basic = await http.get("/v1/models", headers={"authorization": "Basic secret"})
        assert basic.status_code == 401
        assert (await http.get("/healthz")).status_code == 200
        status = await http.get("/internal/status", headers={"authorization": "Bearer secret"})
        assert status.json().keys() == {"models"}, "counters of all tenants are for admins"
        metrics = await http.get("/metrics", headers={"authorization": "Bearer secret"})
        assert (metrics.status_code, "admin" in metrics.text) == (401, True)
    async with client_of(router, keys, "secret") as client:
        await client.completions.create(model="fake", prompt="x")
    assert (router.requests[-1].tenant, router.requests[-1].quota) == ("acme", Quota(3))


async def test_unknown_paths_and_methods_return_openai_errors() -> None:
    async with served(ScriptedRouter()) as url, plain_http_client(url) as http:
        missing, wrong = await http.get("/v2/nothing"), await http.get("/v1/completions")
    assert (missing.status_code, missing.json()["error"]["code"]) == (404, "unknown_url")
    assert (wrong.status_code, wrong.headers["allow"]) == (405, "POST")
    assert wrong.json()["error"]["code"] == "method_not_supported"


async def test_no_redirects() -> None:
    """A redirect would send the API key to whichever host the request names."""
    async with served(ScriptedRouter()) as url, plain_http_client(url) as http:
        response = await http.post("/v1/completions/", json={"prompt": "x"}, headers={"host": "elsewhere"})
    assert (response.status_code, "location" in response.headers) == (404, False)
