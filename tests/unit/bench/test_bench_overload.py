"""The overload checks of the chaos and soak runs tell a clean refusal from a failure, and notice leftovers."""

import json

import grpc
import httpx
import pytest
from paceline_client import AsyncClient

from tests.acceptance.chaos.workload import FaultSpan
from tests.acceptance.overload import crowd
from tests.acceptance.overload.calls import Call, Caller, Outcome
from tests.acceptance.overload.leftovers import held_in_metrics, held_in_status
from tests.acceptance.overload.service import PRIMARY, ROUTE

UNUSED_ADDRESS = "127.0.0.1:1"  # gRPC connects only for a call
DONE = "data: [DONE]\n\n"
TIMEOUT = "no token was generated within 0.5 s"


def text(content: str) -> str:
    return f"data: {json.dumps({'model': PRIMARY, 'choices': [{'index': 0, 'text': content}]})}\n\n"


def error(code: str) -> str:
    return f"data: {json.dumps({'error': {'code': code}})}\n\n"


@pytest.mark.parametrize(
    ("model", "response", "outcome"),
    [
        (PRIMARY, httpx.Response(200, text=text("a") + text("b") + DONE), Outcome.SERVED),
        (PRIMARY, httpx.Response(200, text=text("a") + DONE), Outcome.FAILED),
        (PRIMARY, httpx.Response(200, text=text("ab")), Outcome.FAILED),
        (PRIMARY, httpx.Response(200, text=text("a") + error("service_unavailable")), Outcome.INTERRUPTED),
        (PRIMARY, httpx.Response(200, text=text("x") + error("service_unavailable")), Outcome.FAILED),
        (PRIMARY, httpx.Response(200, text=text("a") + error("rate_limit_exceeded")), Outcome.FAILED),
        (PRIMARY, httpx.Response(429, headers={"retry-after": "2"}), Outcome.REFUSED),
        (PRIMARY, httpx.Response(429), Outcome.FAILED),
        (PRIMARY, httpx.Response(500), Outcome.FAILED),
        (PRIMARY, httpx.Response(504, text=TIMEOUT), Outcome.FAILED),
        (ROUTE, httpx.Response(504, text=TIMEOUT), Outcome.TIMED_OUT),
    ],
)
async def test_http_responses_are_classified(model: str, response: httpx.Response, outcome: Outcome) -> None:
    async with (
        grpc.aio.insecure_channel(UNUSED_ADDRESS) as channel,
        AsyncClient(UNUSED_ADDRESS) as sdk,
        httpx.AsyncClient(base_url="http://router", transport=httpx.MockTransport(lambda _: response)) as http,
    ):
        caller = Caller(channel, sdk, http)
        caller.expected = {0: "ab"}
        call = await caller.attempt(caller.http_stream, Call(crowd.HTTP_STREAM, model))
    assert call.outcome is outcome, call


def sufficient_calls() -> list[Call]:
    return [
        Call(crowd.HTTP, outcome=Outcome.REFUSED),
        Call(crowd.SDK, outcome=Outcome.REFUSED),
        Call(crowd.RETRY, acted_while_queued=True),
        Call(crowd.CANCELLED_GRPC, acted_while_queued=True, outcome=Outcome.CANCELLED),
        Call(crowd.RESUME),
        Call(crowd.HTTP, num_choices=2),
        Call(crowd.HTTP, ROUTE, fell_back=True),
    ]


def test_a_run_that_lacks_one_kind_of_call_misses_the_bars() -> None:
    calls = sufficient_calls()
    assert crowd.check_calls(calls)
    for index in range(len(calls)):
        assert not crowd.check_calls(calls[:index] + calls[index + 1 :])


def test_a_fault_excuses_an_interruption_but_no_failure() -> None:
    def calls(outcome: Outcome) -> list[Call]:
        return [*sufficient_calls(), Call(crowd.HTTP, started_at=1, ended_at=3, outcome=outcome)]

    assert crowd.check_calls(calls(Outcome.INTERRUPTED), [FaultSpan("kill", 2, 5)])
    assert not crowd.check_calls(calls(Outcome.INTERRUPTED), [FaultSpan("kill", 4, 5)])
    assert not crowd.check_calls(calls(Outcome.FAILED), [FaultSpan("kill", 2, 5)])


def test_leftovers_are_found() -> None:
    idle = {"under_way": 0, "waiting": 0, "leases": [], "workers": [{"address": "a", "sessions": 0}]}
    assert not list(held_in_status(idle))
    for change in ({"under_way": 1}, {"waiting": 1}, {"leases": [{}]}, {"workers": [{"address": "a", "sessions": 1}]}):
        assert list(held_in_status(idle | change))
    assert not list(held_in_metrics('paceline_kv_tokens{state="free"} 64\npaceline_kv_tokens{state="held"} 0\n'))
    assert list(held_in_metrics('paceline_kv_tokens{state="held"} 16\n'))
    assert list(held_in_metrics("renamed_gauge 0\n"))
