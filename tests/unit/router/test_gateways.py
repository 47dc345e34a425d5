"""What gateways add to a request, which its caller cannot remove, never fails it."""

import asyncio
import re
import time
from contextlib import asynccontextmanager

import pytest
from paceline.common.config.router import RouterConfig
from paceline.common.types.response_ids import possible_request_ids

from tests.support.http_clients import plain_http_client
from tests.support.scripted_model import Script, running_replica, scripted_cluster, scripted_workers
from tests.support.waiting import PATIENCE_S
from tests.unit.router.chat.kit import ASK

PATH = "/v1/chat/completions"
BODY = {"messages": ASK, "max_tokens": 2}
KEY = "pk-ada-12345678"
BEARER = ("authorization", f"Bearer {KEY}")


@asynccontextmanager
async def replica(tmp_path, **settings):
    (tmp_path / "keys.yaml").write_text(f"{KEY}: ada")
    settings["api_keys_file"] = str(tmp_path / "keys.yaml")
    async with scripted_workers(Script("Hi.")) as workers, running_replica(workers | settings) as running:
        yield running


@pytest.mark.parametrize(
    ("ids", "recorded"),
    [
        (["edge-1/Xk3pQ9aBcD-000042"], "edge-1_Xk3pQ9aBcD-000042"),
        (["{0A-1B}#2=3 4"], "_0A-1B__2_3_4"),
        (["first", "second"], "first"),
    ],
)
async def test_a_request_id_of_any_form_is_made_safe_and_can_be_looked_up(ids, recorded):
    async with scripted_cluster(Script("Hi.")) as served:
        response = await served.http.post(PATH, json=BODY, headers=[("x-request-id", one) for one in ids])
    assert response.headers["x-request-id"] == recorded
    assert re.fullmatch(f"chatcmpl-[0-9a-f]{{16}}~{recorded}", response.json()["id"])
    assert recorded in possible_request_ids(ids[0])


async def test_long_request_ids_stay_distinct():
    async with scripted_cluster(Script("Hi.")) as served:
        responses = [await served.http.post(PATH, json=BODY | {"request_id": "a/" * 200 + end}) for end in "xy"]
    ids = {response.headers["x-request-id"] for response in responses}
    assert list(map(len, ids)) == [128, 128]


async def test_a_valid_key_suffices_whatever_else_a_gateway_adds(tmp_path):
    additions = [
        [BEARER, ("host", "llm.example")],
        [BEARER, ("host", "paceline_upstream")],
        [BEARER, BEARER],
        [("authorization", "Basic dXNlcjpwYXNz"), ("x-api-key", KEY)],
        [("authorization", "Bearer the-gateways-own"), ("api-key", KEY)],
        [BEARER, ("x-api-key", "the-gateways-own")],
        [BEARER, ("cookie", "a" * 50_000)],
        [BEARER, ("connection", "Upgrade, HTTP2-Settings"), ("upgrade", "h2c"), ("http2-settings", "AAMAAABk")],
        [BEARER, ("traceparent", "0"), ("tracestate", "=,"), ("baggage", "a=%ff,,")],
        [BEARER, (b"x-request-id", b"\xff\xfe"), (b"baggage", b"paceline.domain=\xff")],
    ]
    async with replica(tmp_path) as running, plain_http_client(running.url) as http:
        statuses = [(await http.post(PATH, json=BODY, headers=headers)).status_code for headers in additions]
        assert statuses == [200] * len(additions)
        wrong = [("authorization", "Bearer wrong"), ("x-api-key", "wrong"), ("host", "llm.example")]
        assert (await http.post(PATH, json=BODY, headers=wrong)).status_code == 401


async def test_an_idle_connection_is_kept_as_long_as_the_setting_says(tmp_path):
    assert RouterConfig().http_idle_timeout_s >= 120
    async with replica(tmp_path, http_idle_timeout_s=1) as running:
        reader, writer = await asyncio.open_connection("127.0.0.1", running.http_port)
        started = time.monotonic()
        writer.write(b"GET /healthz HTTP/1.1\r\nhost: localhost\r\n\r\n")
        async with asyncio.timeout(PATIENCE_S):
            assert (await reader.read()).startswith(b"HTTP/1.1 200")
        assert time.monotonic() - started >= 0.9
        writer.close()
