"""Malformed and oversized request bodies are rejected with the right status."""

import asyncio
import gc
import gzip
import json
import weakref
from typing import Any

import httpx
import pytest
from paceline.common.runtime.strict_json import MAX_DEPTH
from paceline.common.types.errors import InvalidRequest, Overloaded
from paceline.router.http.app import http_app
from paceline.router.http.body import INFLATE_BYTES, MAX_BODY_BYTES, SMALL_BODY_BYTES, BodyReader
from paceline.router.tenants.auth import OPEN
from paceline.text.pool import TextPool
from starlette.requests import Request

from tests.support.waiting import PATIENCE_S, bounded, until
from tests.unit.router.scripted_router import ScriptedRouter

COMPLETION = {"prompt": "x"}
PATHS = ["/v1/completions", "/v1/chat/completions"]


def app_client() -> httpx.AsyncClient:
    transport = httpx.ASGITransport(app=http_app(ScriptedRouter(), OPEN))
    return httpx.AsyncClient(transport=transport, base_url="http://test", timeout=PATIENCE_S)


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"{",
        b"[]",
        b'"x"',
        b"\xff{}",
        b'{"n": ' + b"9" * 5000 + b"}",
        b"[" * 100_000,
        b'{"prompt": "x", "prompt": "y"}',
        b'{"prompt": "x", "logit_bias": {"5": 1, "5": -1}}',
        b'{"prompt": "x", "temperature": NaN}',
    ],
)
async def test_body_must_be_a_json_object(path: str, content: bytes) -> None:
    async with app_client() as client:
        response = await client.post(path, content=content, headers={"content-type": "application/json"})
    assert response.status_code == 400
    error = response.json()["error"]
    assert (error["type"], error["param"], error["code"]) == ("invalid_request_error", "body", "invalid_value")


async def test_deep_schemas_cause_no_internal_error() -> None:
    """A schema that is just shallow enough to parse can still be too deep to serialise."""
    async with app_client() as client:
        for depth in range(800, 1000, 2):
            content = b'{"prompt": "x", "guided_json": ' + b'{"a": ' * depth + b"1" + b"}" * (depth + 1)
            response = await client.post(
                "/v1/completions", content=content, headers={"content-type": "application/json"}
            )
            assert response.status_code in (200, 400), depth


@pytest.mark.parametrize("declared", [True, False])
async def test_oversized_body_is_rejected(declared: bool) -> None:
    content = json.dumps(COMPLETION | {"prompt": "x" * MAX_BODY_BYTES}).encode()

    async def pieces() -> Any:
        yield content

    async with app_client() as client:
        headers = {"content-type": "application/json"}
        response = await client.post("/v1/completions", content=content if declared else pieces(), headers=headers)
    assert (response.status_code, response.json()["error"]["param"]) == (413, "body")


@pytest.mark.parametrize("content_type", ["", "text/plain", "application/x-www-form-urlencoded"])
async def test_content_type_must_be_json(content_type: str) -> None:
    async with app_client() as client:
        response = await client.post("/v1/completions", content=b"{}", headers={"content-type": content_type})
    assert (response.status_code, response.json()["error"]["param"]) == (400, "content-type")


@pytest.mark.parametrize(
    "body", [COMPLETION | {"\ud800": 1}, COMPLETION | {"n": "\ud800"}, COMPLETION | {"a" * 9999: 1}]
)
async def test_errors_that_quote_input_are_short_valid_json(body: dict[str, Any]) -> None:
    async with app_client() as client:
        headers = {"content-type": "application/json", "x-request-id": "mine"}
        response = await client.post("/v1/completions", content=json.dumps(body), headers=headers)
    assert response.status_code == 400
    assert response.json()["error"]["message"]
    assert len(response.json()["error"]["message"]) < 500
    assert response.headers["x-request-id"] == "mine"


@pytest.mark.parametrize(
    ("prompt", "status"),
    [("1,2," * 500_000, 200), ([1] * 60_000, 200), ([1] * 400_000, 413), ([[]] * 400_000, 413), ([{}] * 20_000, 413)],
)
async def test_body_with_too_many_values_is_rejected_before_parsing(prompt: Any, status: int) -> None:
    texts = TextPool()
    transport = httpx.ASGITransport(app=http_app(ScriptedRouter(), OPEN, text_pool=texts))
    async with httpx.AsyncClient(transport=transport, base_url="http://test", timeout=PATIENCE_S) as client:
        response = await client.post("/v1/completions", json={"prompt": prompt})
    texts.close()
    assert response.status_code == status


async def read_json(bodies: BodyReader, request: Request, tenant: str = "") -> dict[str, Any]:
    async with bodies.read(request, tenant, 0, dict) as body:
        return body


async def test_each_tenant_has_a_share_of_the_memory_for_incomplete_bodies() -> None:
    bodies, on = BodyReader(None, max_buffered_bytes=3 * SMALL_BODY_BYTES), asyncio.Event()

    def reading(size: int, tenant: str = "greedy") -> asyncio.Future[Any]:
        """Read a body whose last part has not arrived yet."""
        pieces = [b'{"a": "' + b"a" * size, b'"}']

        async def receive() -> Any:
            if len(pieces) == 1 and tenant == "greedy":
                await on.wait()
            return {"type": "http.request", "body": pieces.pop(0), "more_body": bool(pieces)}

        headers = [(b"content-type", b"application/json")]
        return asyncio.ensure_future(read_json(bodies, Request({"type": "http", "headers": headers}, receive), tenant))

    first = [reading(SMALL_BODY_BYTES + 1) for _ in range(2)]
    await asyncio.sleep(0)
    refused, small = reading(SMALL_BODY_BYTES + 1), reading(9)
    with pytest.raises(Overloaded):
        await bounded(refused)
    assert "a" in await bounded(reading(SMALL_BODY_BYTES + 1, "other"))
    on.set()
    for body in (*first, small):
        assert "a" in await bounded(body)
    assert "a" in await bounded(reading(2 * SMALL_BODY_BYTES))


@pytest.mark.parametrize("size", [INFLATE_BYTES - 1, INFLATE_BYTES, INFLATE_BYTES + 1, MAX_BODY_BYTES])
@pytest.mark.parametrize(("trailer", "status"), [(b"", 200), (b"x", 400)])
async def test_gzip_is_decompressed_in_steps(size: int, trailer: bytes, status: int) -> None:
    content = gzip.compress(b'{"prompt": "a"}'.rjust(size)) + trailer
    headers = {"content-type": "application/json", "content-encoding": "gzip"}
    async with app_client() as client:
        assert (await client.post("/v1/completions", content=content, headers=headers)).status_code == status


@pytest.mark.parametrize("stream", ["true", "false"])
@pytest.mark.parametrize(
    ("value", "status"),
    [
        *((number, 400) for number in ("1e999", "-1E+309", "9" * 400 + ".0", "9" * 5000)),
        *((value, 200) for value in ("1e308", "1e-999", "9" * 4000, r'"\ud800"', r'{"\udfff": 1}')),
        *(("[" * depth + "]" * depth, status) for depth, status in ((MAX_DEPTH - 2, 200), (MAX_DEPTH - 1, 400))),
    ],
    ids=lambda value: str(value)[:10],
)
async def test_whatever_is_accepted_can_be_echoed(value: str, status: int, stream: str) -> None:
    content = f'{{"input": "a", "stream": {stream}, "metadata": {{"echoed": {value}}}}}'
    async with app_client() as client:
        response = await client.post("/v1/responses", content=content, headers={"content-type": "application/json"})
    assert response.status_code == status
    assert ('"echoed"' if status == 200 else "valid JSON") in response.text


@pytest.mark.parametrize(
    ("asked", "status"),
    [
        ({"logprobs": True, "top_logprobs": 20}, 200),
        ({"logprobs": True, "top_logprobs": 20, "n": 2}, 200),
        ({"logprobs": True, "top_logprobs": 20, "n": 2, "max_tokens": 4000}, 400),
        ({"logprobs": True, "top_logprobs": 20, "n": 2, "max_tokens": 3000}, 200),
        ({"logprobs": True, "n": 128, "max_tokens": 4000}, 400),
        ({"logprobs": True, "n": 128, "stream": True}, 200),
        ({"n": 128}, 200),
    ],
)
async def test_non_streaming_response_size_is_checked_up_front(asked: dict[str, Any], status: int) -> None:
    async with app_client() as client:
        body = {"messages": [{"role": "user", "content": "x"}]} | asked
        response = await client.post("/v1/chat/completions", json=body)
    assert response.status_code == status
    assert status == 200 or response.json()["error"]["param"] == "logprobs"


@pytest.mark.parametrize("content", [b"not gzip", b"\x1f\x8b\x08"])
async def test_a_rejected_gzip_body_is_not_kept_in_memory(content: bytes) -> None:
    async def receive():
        return {"type": "http.request", "body": content}

    headers = [(b"content-type", b"application/json"), (b"content-encoding", b"gzip")]
    request = Request({"type": "http", "headers": headers}, receive)
    with pytest.raises(InvalidRequest, match="gzip"):
        await read_json(BodyReader(None), request)
    reference = weakref.ref(request)
    del request
    await until(lambda: gc.collect() >= 0 and reference() is None, "the request to be freed")  # its stream closes later
