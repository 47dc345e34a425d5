"""The clients of ``bench chaos`` detect lost, different and truncated responses, and its bars can fail."""

import asyncio
import json
from typing import Any

import httpx
import pytest
from paceline.common.config.router import RouterConfig
from paceline.router.http.event_stream import COMMENT
from paceline_client import UnavailableError

from tests.acceptance.chaos.__main__ import CLUSTER, QUICK_PAUSE_S
from tests.acceptance.chaos.faults import Fault, combined, kill
from tests.acceptance.chaos.probes import ProbeClient, ResponseOutcome, ResponseRecord, SendRequest, http_sender
from tests.acceptance.chaos.workload import FAILURES, check_response_bars


def event(**changes: Any) -> str:
    return f"data: {json.dumps({'choices': [{'text': 'a', 'finish_reason': None}]} | changes)}\n\n"


DONE = "data: [DONE]\n\n"
ERROR = event(error={"message": "about to stop"})


async def one_response(send: SendRequest, expected: object) -> ResponseRecord:
    probe = ProbeClient("probe", send, expected)
    await probe.repeat_until(lambda: bool(probe.responses))
    return probe.responses[0]


@pytest.mark.parametrize(
    ("body", "stream", "outcome"),
    [
        (event() + event() + DONE, True, ResponseOutcome.IDENTICAL),
        (event() + COMMENT.decode() + event() + DONE, True, ResponseOutcome.IDENTICAL),
        (event() + DONE, True, ResponseOutcome.DIFFERENT),
        (event() + event(), True, ResponseOutcome.TRUNCATED),
        (event() + ERROR, True, ResponseOutcome.HTTP_ERROR),
        (event().removeprefix("data: "), False, ResponseOutcome.DIFFERENT),
        (event().removeprefix("data: ")[:-9], False, ResponseOutcome.TRUNCATED),
    ],
)
async def test_http_responses_are_classified(body: str, stream: bool, outcome: ResponseOutcome) -> None:
    transport = httpx.MockTransport(lambda _: httpx.Response(200, text=body))
    async with httpx.AsyncClient(base_url="http://router", transport=transport) as client:
        response = await one_response(http_sender(client, "Hi", {}, stream=stream), expected=("aa", None))
    assert response.outcome is outcome, response.detail


async def test_an_error_status_and_a_broken_connection_are_http_errors() -> None:
    def disconnect(request: httpx.Request) -> httpx.Response:
        raise httpx.RemoteProtocolError("peer closed the connection", request=request)

    for handler in (disconnect, lambda _: httpx.Response(503, text="about to stop")):
        async with httpx.AsyncClient(base_url="http://router", transport=httpx.MockTransport(handler)) as client:
            response = await one_response(http_sender(client, "Hi", {}, stream=True), expected=None)
        assert response.outcome is ResponseOutcome.HTTP_ERROR


async def give_up(_: ResponseRecord) -> object:
    raise UnavailableError("no server took the request")


async def test_a_response_is_lost_if_the_sdk_gives_up() -> None:
    response = await one_response(give_up, expected=None)
    assert response.outcome is ResponseOutcome.LOST
    assert response.detail == "UnavailableError: no server took the request"


async def test_a_client_whose_requests_fail_at_once_lets_other_tasks_run() -> None:
    probe = ProbeClient("probe", give_up)
    stop = asyncio.Event()
    asyncio.get_running_loop().call_soon(stop.set)
    await probe.repeat_until(lambda: stop.is_set() or len(probe.responses) == 10)
    assert len(probe.responses) == 1


def test_a_stall_is_clipped_to_the_interval() -> None:
    response = ResponseRecord([1.0, 2.0, 5.0, 6.0])
    stalls_s = [response.stall_s(*interval) for interval in ((0, 9), (3, 4), (3, 9), (0, 3), (7, 9))]
    assert stalls_s == [3, 1, 2, 1, 0]


@pytest.mark.parametrize("outcome", ResponseOutcome)
def test_one_failed_response_misses_the_bars(outcome: ResponseOutcome) -> None:
    probe = ProbeClient("probe", give_up, responses=[ResponseRecord([0.0]), ResponseRecord([0.0], outcome)])
    assert check_response_bars([probe], 1, 1, all_injected=True) == (outcome not in FAILURES)


async def test_a_fault_that_hits_no_process_is_an_error() -> None:
    with pytest.raises(LookupError, match="no running process"):
        await Fault("kill nothing", combined(), kill).inject(None)


def test_the_quick_pause_outlasts_the_heartbeat_timeout() -> None:
    assert not any("heartbeat" in setting for setting in CLUSTER.settings)
    assert RouterConfig.model_fields["heartbeat_timeout_ms"].default < 1e3 * QUICK_PAUSE_S
