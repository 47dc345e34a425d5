"""``paceline drain`` reports the remaining sessions, and its errors say what to do."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import grpc
import pytest
from click.testing import CliRunner, Result
from paceline.cli.main import paceline
from paceline.common.runtime.rpc.trust import VARIABLE
from paceline.v1 import common_pb2 as common
from paceline.v1.draft_pb2_grpc import DraftServiceServicer, add_DraftServiceServicer_to_server

from tests.unit.cli.cli_scripted import Scripted


class Worker(DraftServiceServicer):
    """A draft worker that reports these session counts, and then optionally fails."""

    def __init__(self, left: tuple[int, ...], failure: grpc.StatusCode | None) -> None:
        self._left, self._failure = left, failure

    def Drain(  # noqa: N802  # the wire's name
        self, request: common.DrainRequest, context: Any
    ) -> Iterator[common.DrainResponse]:
        for sessions in self._left:
            yield common.DrainResponse(sessions=sessions)
        if self._failure is not None:
            context.abort(self._failure, "for a reason")


@contextmanager
def draining(*left: int, failure: grpc.StatusCode | None = None) -> Iterator[str]:
    """Serve the worker and yield its address."""
    server = grpc.server(ThreadPoolExecutor(2))
    add_DraftServiceServicer_to_server(Worker(left, failure), server)  # type: ignore[no-untyped-call]
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield f"127.0.0.1:{port}"
    server.stop(None).wait()


def drain(*arguments: str) -> Result:
    return CliRunner(env={VARIABLE: None}).invoke(paceline, ["drain", *arguments])


def test_it_ends_when_no_session_is_left() -> None:
    with draining(3, 1, 0) as address:
        result = drain(address)
    assert result.exit_code == 0
    assert result.stderr.splitlines() == ["sessions left: 3", "sessions left: 1", "sessions left: 0"]
    assert result.stdout == f"{address} has no sessions; it is safe to stop\n"


@pytest.mark.parametrize(
    ("failure", "words"),
    [
        (
            grpc.StatusCode.DEADLINE_EXCEEDED,
            "sessions left after 5 s: 3; the worker is still draining; run this command again",
        ),
        (grpc.StatusCode.UNAUTHENTICATED, "for a reason; give --cluster-token-file"),
        (grpc.StatusCode.UNAVAILABLE, "for a reason; `paceline status --details` lists the workers' addresses"),
        (grpc.StatusCode.INTERNAL, "for a reason; see its log"),
    ],
)
def test_a_worker_that_is_not_empty_is_a_failure(failure: grpc.StatusCode, words: str) -> None:
    with draining(3, failure=failure) as address:
        result = drain(address, "--timeout", "5")
    assert result.exit_code == 1
    assert f"Error: {address}: {words}" in result.stderr


def test_an_address_without_a_worker_is_invalid_input() -> None:
    with Scripted() as router:
        results = [drain(router.address), drain("verifier-0"), drain("example.org:1")]
    assert [result.exit_code for result in results] == [2, 2, 2]
    assert "expected a verifier or a draft worker, got another server" in results[0].stderr
    assert "HOST:PORT: expected a worker's address, got 'verifier-0'" in results[1].stderr
    assert "cluster_token_file: a cluster token is required" in results[2].stderr
