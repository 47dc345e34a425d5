"""Guardrail alerts against a webhook on loopback: redirects, timeouts, proxies and secrecy of the URL."""

import asyncio
import json
import logging
import math
import re
from contextlib import asynccontextmanager

import pytest
from paceline.router import webhook

from tests.support.waiting import PATIENCE_S

ALERT = {"text": "floor fired", "value": math.inf}


@pytest.fixture(autouse=True)
def long_timeout(monkeypatch):
    monkeypatch.setattr(webhook, "TIMEOUT_S", PATIENCE_S)


@asynccontextmanager
async def serving(*heads):
    """Yield a URL and the requests received. Each gets the next response head, and a body that never arrives."""
    requests, writers = [], []

    async def respond(reader, writer):
        writers.append(writer)
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        length = re.search(r"content-length: (\d+)", head, re.IGNORECASE)
        requests.append((head, await reader.readexactly(int(length[1]) if length else 0)))
        if response := heads[min(len(requests), len(heads)) - 1]:
            writer.write(f"HTTP/1.1 {response}\r\ncontent-length: 1000000000\r\n\r\n".encode())

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        try:
            yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/SECRET", requests
        finally:
            for writer in writers:
                writer.transport.abort()
            await asyncio.sleep(0)  # the sockets close in the next loop iteration


async def post(url):
    async with webhook.webhook_client() as client:
        return await webhook.post_alert(client, url, ALERT)


@pytest.mark.parametrize(("status", "accepted"), [("200 OK", True), ("404 Not Found", False), ("503 Busy", False)])
async def test_the_status_decides_and_the_url_is_not_logged(status, accepted, caplog):
    caplog.set_level(logging.DEBUG)
    async with serving(status) as (url, requests):
        assert await post(url) is accepted
    [(head, body)] = requests
    assert "content-type: application/json" in head.lower()
    assert json.loads(body) == ALERT
    assert "SECRET" not in caplog.text
    assert (f"HTTP {status[:3]}" in caplog.text) is not accepted


async def test_redirects_are_followed_without_reading_their_bodies():
    async with serving("307 Moved\r\nlocation: /new", "200 OK") as (url, requests):
        assert await post(url)
    assert requests[1][0].startswith("POST /new ")
    assert json.loads(requests[1][1]) == ALERT


async def test_a_redirect_loop_fails():
    async with serving("307 Moved\r\nlocation: /again") as (url, requests):
        assert not await post(url)
    assert len(requests) == webhook.MAX_REQUESTS


async def test_a_silent_webhook_times_out(monkeypatch, caplog):
    async with serving("") as (url, _), webhook.webhook_client() as client:
        monkeypatch.setattr(webhook, "TIMEOUT_S", 0.2)  # the client keeps its longer per-read timeout
        assert not await webhook.post_alert(client, url, ALERT)
    assert "TimeoutError" in caplog.text


async def test_proxy_variables_are_ignored(monkeypatch):
    async with serving("200 OK") as (proxy, proxied), serving("200 OK") as (url, requests):
        monkeypatch.setenv("http_proxy", proxy)
        monkeypatch.setenv("no_proxy", "")
        assert await post(url)
    assert (len(requests), proxied) == (1, [])


@pytest.mark.parametrize("url", ["", "http://127.0.0.1:SECRET/"])
async def test_a_malformed_url_is_a_failed_attempt(url, caplog):
    assert not await post(url)
    assert "SECRET" not in caplog.text
