"""The clients of ``bench chaos`` notice what its bars are about."""

from __future__ import annotations

import json
from typing import Any

import httpx
import pytest
from paceline_client import UnavailableError

from tests.acceptance.chaos.riders import Answer, Ask, End, Rider, over_http


def event(**changes: Any) -> str:
    return f"data: {json.dumps({'choices': [{'text': 'a', 'finish_reason': None}]} | changes)}\n\n"


DONE = "data: [DONE]\n\n"
ERROR = event(error={"message": "about to stop"})


async def asked(ask: Ask, expected: object) -> Answer:
    """One answer of a rider."""
    rider = Rider("rider", ask, expected)
    await rider.ride(lambda: bool(rider.answers))
    return rider.answers[0]


@pytest.mark.parametrize(
    ("body", "stream", "end"),
    [
        (event() + event() + DONE, True, End.SAME),
        (event() + DONE, True, End.DIFFERENT),
        (event() + event(), True, End.TRUNCATED),
        (event() + ERROR, True, End.TOLD),
        (event().removeprefix("data: "), False, End.DIFFERENT),
        (event().removeprefix("data: ")[:-9], False, End.TRUNCATED),
    ],
)
async def test_over_http_a_part_is_told_from_the_whole(body: str, stream: bool, end: End) -> None:
    transport = httpx.MockTransport(lambda _: httpx.Response(200, text=body))
    async with httpx.AsyncClient(base_url="http://router", transport=transport) as web:
        answer = await asked(over_http(web, "Hi", {}, stream=stream), expected=("aa", None))
    assert answer.end is end, answer.words


async def test_a_refusal_and_a_lost_connection_are_told() -> None:
    def breaks(request: httpx.Request) -> httpx.Response:
        raise httpx.RemoteProtocolError("peer closed the connection", request=request)

    for handler in (breaks, lambda _: httpx.Response(503, text="about to stop")):
        async with httpx.AsyncClient(base_url="http://router", transport=httpx.MockTransport(handler)) as web:
            answer = await asked(over_http(web, "Hi", {}, stream=True), expected=None)
        assert answer.end is End.TOLD


async def test_an_answer_that_the_sdk_gives_up_is_lost() -> None:
    async def gives_up(_: Answer) -> object:
        raise UnavailableError("no server took the request")

    answer = await asked(gives_up, expected=None)
    assert (answer.end, answer.words) == (End.LOST, "UnavailableError: no server took the request")


def test_a_stall_counts_as_far_as_it_falls_into_a_time() -> None:
    answer = Answer([1.0, 2.0, 5.0, 6.0])
    stalls = [answer.stall_s(*between) for between in ((0, 9), (3, 4), (3, 9), (0, 3), (7, 9))]
    assert stalls == [3, 1, 2, 1, 0]
