"""Error messages of failed calls: gRPC's own messages are reworded."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import grpc
import pytest
from paceline_client import Client, InvalidRequestError, PacelineError, RetryPolicy
from paceline_client.transport import describe_grpc_error


@contextmanager
def nobody() -> Iterator[str]:
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))  # and doesn't listen
        yield f"127.0.0.1:{held.getsockname()[1]}"


class Quiet(BaseHTTPRequestHandler):
    def log_message(self, format: str, *args: object) -> None:  # noqa: A002  # the base class's name
        """Keep the test's output clean."""


@contextmanager
def web() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Quiet) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


@contextmanager
def another_service() -> Iterator[str]:
    server = grpc.server(ThreadPoolExecutor(1))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield f"127.0.0.1:{port}"
    server.stop(None).wait()


@pytest.mark.parametrize(
    ("place", "words"),
    [
        (nobody, "connection refused by {}"),
        (web, "{} speaks HTTP, not gRPC; use the gRPC port (9000 by default)"),
        (another_service, "the server is not a Paceline router, or is too old for this call"),
    ],
)
def test_errors_for_addresses_without_a_router(place: type, words: str) -> None:
    with place() as address, Client(address, retry=RetryPolicy(start_budget_s=0)) as client:
        with pytest.raises(PacelineError) as models:
            client.models()
        with pytest.raises(PacelineError) as caught:
            client.generate("x")
    assert str(models.value) == words.format(address)
    assert str(caught.value).endswith(words.format(address))


@pytest.mark.parametrize(
    ("details", "words"),
    [
        ("Deadline Exceeded", "timed out"),
        (
            "errors resolving a.b:9000: [field:hostname lookup error:address lookup failed for a.b:9000: Not found]",
            "a.b:9000: host not found",
        ),
        (
            "failed to connect to all addresses; last error: UNKNOWN: ipv6:%5B::1%5D:9000: Network is unreachable",
            "[::1]:9000 is unreachable",
        ),
        ("Received message larger than max (9 vs. 4)", "the message of 9 bytes exceeds the limit of 4 bytes"),
        ("Received RST_STREAM with error code 2", "the connection was lost"),
        ("temperature: expected a number, got 'hot'", "temperature: expected a number, got 'hot'"),
    ],
)
def test_only_grpc_messages_are_reworded(details: str, words: str) -> None:
    assert describe_grpc_error(details) == words


@pytest.mark.parametrize("field", ["prompt", "model", "regex", "grammar", "json_schema", "stop", "messages.content"])
def test_a_lone_surrogate_error_names_the_field(field: str) -> None:
    text = "snow \udc9b"
    options: dict[str, Any] = {"prompt": "x", field: text}
    if field == "stop":
        options["stop"] = [text]
    elif field == "messages.content":
        options = {"messages": [{"role": "user", "content": text}]}
    with (
        Client("127.0.0.1:1") as client,
        pytest.raises(InvalidRequestError, match=rf"^{field}: expected valid UTF-8 text, got .* at character 5"),
    ):
        client.stream(**options)


def test_a_url_as_address_gets_a_hint() -> None:
    with pytest.raises(InvalidRequestError, match="URLs are for the HTTP API; the SDK needs the gRPC port"):
        Client("http://127.0.0.1:8000")
