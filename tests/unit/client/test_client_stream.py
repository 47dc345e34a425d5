"""Responses, errors and cancellation, over real sockets, for both clients."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import grpc
import pytest
from paceline_client import (
    AuthenticationError,
    Client,
    DeadlineExceededError,
    FinishReason,
    InvalidRequestError,
    NotFoundError,
    OverloadedError,
    PacelineError,
    RetryPolicy,
    ServerError,
    Speculation,
    StreamClosedError,
    TokenSource,
    UnavailableError,
)
from paceline_client._proto import common_pb2, generation_pb2
from paceline_client.transport import describe_grpc_error

from tests.support.waiting import FOREVER_S, PATIENCE_S, bounded, doubling_deadlines, until
from tests.unit.client.test_client_scripted import (
    OUTPUT_TOKENS,
    PROMPT,
    TEXT,
    Act,
    AnyClient,
    FakeRouter,
    Server,
)

Code = grpc.StatusCode
ACCEPTED = common_pb2.TOKEN_SOURCE_ACCEPTED


@pytest.fixture(params=["sync", "async"])
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


async def test_generate_returns_the_complete_response(kind: str) -> None:
    async with Server(FakeRouter()) as server, AnyClient(kind, server.address) as client:
        response = await client.generate()
    assert response.text == TEXT
    assert response.token_ids == tuple(OUTPUT_TOKENS)
    assert [token.index for token in response.tokens] == list(range(len(OUTPUT_TOKENS)))
    assert response.started.prompt_token_ids == tuple(PROMPT)
    assert response.finish.reason is FinishReason.STOP
    assert response.finish.stop_token_id == 2
    assert response.finish.stop_string is None
    assert (response.usage.prompt_tokens, response.usage.completion_tokens) == (3, 12)
    assert (response.resumes, response.stall_s, response.class_changed) == (0, 0.0, False)
    assert response.speculation.acceptance_rate == pytest.approx(6 / 8)
    assert response.speculation.accepted_length == pytest.approx(10 / 4)
    assert response.speculation.committed_per_round == pytest.approx(12 / 6)


async def test_chunks_carry_the_provenance_of_each_token(kind: str) -> None:
    async with Server(FakeRouter()) as server, AnyClient(kind, server.address) as client, client.stream() as stream:
        first = await anext(stream)
        assert stream.inner.started is not None
        assert stream.inner.started.seed == 7
        assert stream.inner.finish is None
        second = await anext(stream)
        response = await stream.result()
    assert first.text == "t0 t1 t2 "
    assert (first.index, first.drafted, first.verified, first.accepted) == (0, 3, 2, 2)
    assert [token.source for token in first.tokens] == [TokenSource.ACCEPTED] * 2 + [TokenSource.CORRECTED]
    assert [token.proposer_model_id for token in first.tokens] == ["draft-model", "draft-model", None]
    assert {token.verifier_model_id for token in first.tokens} == {"target-model"}
    (alone,) = second.tokens
    assert (alone.source, alone.proposer_model_id, alone.drafter) == (TokenSource.TARGET_ONLY, None, "")
    assert (alone.index, alone.round_id) == (3, 2)
    assert response.text == TEXT  # what was read before included
    assert stream.inner.usage == response.usage
    assert stream.inner.speculation == response.speculation
    assert await stream.result() == response  # complete: closing it took nothing away


async def test_a_request_contains_only_the_given_options(kind: str) -> None:
    trace = "00-" + "a" * 32 + "-" + "b" * 16 + "-01"
    async with (
        Server(FakeRouter()) as server,
        AnyClient(kind, server.address, api_key="k-1", timeout=2 * FOREVER_S) as client,
    ):
        await client.generate()
        await client.generate(
            None,
            messages=[{"role": "user", "content": "hi"}],
            model="demo",
            temperature=0,
            top_k=0,
            min_p=0.0,
            seed=2**64 - 1,
            max_tokens=5,
            stop=["\n"],
            stop_token_ids=[2],
            ignore_eos=False,
            speculation=Speculation("fixed", max_draft_tokens=0, drafter="ngram"),
            request_id="mine",
            traceparent=trace,
            timeout=FOREVER_S,
        )
        await client.generate([1, 2])
    plain, full, ids = server.router.requests
    assert plain == generation_pb2.GenerateRequest(text="hello", sampling=common_pb2.SamplingOptions())
    assert full.chat.messages[0] == generation_pb2.ChatMessage(role="user", content="hi")
    wanted = common_pb2.SamplingOptions(
        temperature=0, top_k=0, min_p=0, seed=2**64 - 1, max_tokens=5, stop=["\n"], stop_token_ids=[2], ignore_eos=False
    )
    assert full.sampling == wanted
    assert not full.sampling.HasField("top_p")
    assert full.speculation.mode == generation_pb2.SPECULATION_MODE_FIXED
    assert full.speculation.HasField("max_draft_tokens")
    assert full.request_id == "mine"
    assert list(ids.tokens.ids) == [1, 2]
    assert server.router.metadata[0]["authorization"] == "Bearer k-1"
    assert "traceparent" not in server.router.metadata[0]
    assert server.router.metadata[1]["traceparent"] == trace
    for left, given in zip(server.router.time_left, (2 * FOREVER_S, FOREVER_S), strict=False):
        assert left == pytest.approx(given, abs=PATIENCE_S)


async def test_exiting_a_stream_early_cancels_on_the_server(kind: str) -> None:
    async with Server(FakeRouter(Act(tokens=3, hang=True))) as server, AnyClient(kind, server.address) as client:
        async with client.stream() as stream:
            assert (await anext(stream)).index == 0
        await bounded(server.router.cancelled.wait())
        with pytest.raises(StreamClosedError, match="after 3 tokens") as caught:
            await anext(stream)
    assert caught.value.received is not None
    assert caught.value.received.token_ids == tuple(OUTPUT_TOKENS[:3])
    assert len(server.router.requests) == 1  # our own cancel is no reason to resume


@pytest.mark.parametrize("closed", ["stream", "client"])
async def test_closing_from_elsewhere_ends_a_read(kind: str, closed: str) -> None:
    async with Server(FakeRouter(Act(tokens=0, hang=True))) as server, AnyClient(kind, server.address) as client:
        stream = client.stream()
        reading = asyncio.create_task(stream.__anext__())
        await bounded(server.router.hanging.wait())
        if closed == "stream":
            stream.inner.close()
        else:
            await client.close()
        with pytest.raises(StreamClosedError):
            await bounded(reading)
        await bounded(server.router.cancelled.wait())
    with pytest.raises(StreamClosedError):
        await client.stream().result() if closed == "client" else await stream.result()


async def test_cancelling_the_task_cancels_on_the_server() -> None:
    async with Server(FakeRouter(Act(tokens=0, hang=True))) as server, AnyClient("async", server.address) as client:
        reading = asyncio.create_task(client.generate())
        await bounded(server.router.hanging.wait())
        reading.cancel()
        with pytest.raises(asyncio.CancelledError):
            await reading
        await bounded(server.router.cancelled.wait())


async def test_the_timeout_ends_a_response_and_keeps_partial_output(kind: str) -> None:
    async with Server(FakeRouter(Act(tokens=4, hang=True))) as server, AnyClient(kind, server.address) as client:
        for timeout_s in doubling_deadlines():
            server.router.acts, server.router.requests = [Act(tokens=4, hang=True)], []
            with pytest.raises(DeadlineExceededError) as caught:
                await client.generate(timeout=timeout_s)
            assert len(server.router.requests) <= 1
            if server.router.hanging.is_set():
                break
    assert f"after 4 tokens (timeout {timeout_s:g} s)" in str(caught.value)
    assert caught.value.received is not None
    assert caught.value.received.text == "t0 t1 t2 t3 "


async def test_a_client_is_shared_by_threads() -> None:
    async with Server(FakeRouter(*[Act(tokens=n % 5) for n in range(16)])) as server:
        with Client(server.address, retry=RetryPolicy(first_delay_s=0.01)) as client:
            responses = await asyncio.gather(*(asyncio.to_thread(client.generate, "x") for _ in range(16)))
    assert {response.text for response in responses} == {TEXT}


async def test_closing_ends_the_wait_between_attempts() -> None:
    policy = RetryPolicy(first_delay_s=FOREVER_S, max_delay_s=FOREVER_S, budget_s=2 * FOREVER_S)
    async with Server(FakeRouter(Act(tokens=0))) as server:
        with Client(server.address, retry=policy, timeout=9 * FOREVER_S) as client, client.stream("x") as stream:
            reading = asyncio.create_task(asyncio.to_thread(stream.result))
            await until(lambda: stream.stall_s > 0, "the wait before the second attempt")
            stream.close()
            with pytest.raises(StreamClosedError):
                await bounded(reading)


MAPPING: list[tuple[Code, str, type[PacelineError]]] = [
    (Code.INVALID_ARGUMENT, "temperature: expected a number, got x", InvalidRequestError),
    (Code.UNIMPLEMENTED, "Method not found!", InvalidRequestError),
    (Code.UNAUTHENTICATED, "api key: expected one", AuthenticationError),
    (Code.PERMISSION_DENIED, "no", AuthenticationError),
    (Code.NOT_FOUND, "model: expected demo", NotFoundError),
    (Code.RESOURCE_EXHAUSTED, "full", OverloadedError),
    (Code.RESOURCE_EXHAUSTED, "SERVER: Received message larger than max (9 vs. 4)", InvalidRequestError),
    (Code.DEADLINE_EXCEEDED, "too slow", DeadlineExceededError),
    (Code.INTERNAL, "internal error; the service's log has the details", ServerError),
    (Code.UNKNOWN, "Unexpected <class 'KeyError'>: 3", ServerError),
    (Code.FAILED_PRECONDITION, "a newer lease exists", ServerError),
    (Code.DATA_LOSS, "", ServerError),
]


@pytest.mark.parametrize(("code", "details", "error"), MAPPING)
async def test_each_status_becomes_its_error_at_once(
    kind: str, code: Code, details: str, error: type[PacelineError]
) -> None:
    router = FakeRouter(Act(start=False, code=code, details=details))
    async with Server(router) as server, AnyClient(kind, server.address) as client:
        with pytest.raises(PacelineError) as caught:
            await client.generate()
    assert type(caught.value) is error
    assert describe_grpc_error(details) in str(caught.value)
    assert client.waits == []
    assert len(router.requests) == 1


FULL = Act(start=False, code=Code.RESOURCE_EXHAUSTED, details="queue full; retry after 1.5 s")


@pytest.mark.parametrize(
    ("act", "seconds"),
    [
        (FULL, 1.5),
        (replace(FULL, trailing=(("paceline-retry-after-ms", "2500"),)), 2.5),
        (replace(FULL, trailing=(("paceline-retry-after-ms", "soon"),)), 1.5),
        (replace(FULL, details="queue full"), None),
    ],
)
async def test_overload_reports_retry_after(kind: str, act: Act, seconds: float | None) -> None:
    async with Server(FakeRouter(act)) as server, AnyClient(kind, server.address) as client:
        with pytest.raises(OverloadedError) as caught:
            await client.generate()
    assert caught.value.retry_after_s == seconds


async def test_overload_is_retried_if_enabled(kind: str) -> None:
    async with (
        Server(FakeRouter(FULL)) as server,
        AnyClient(kind, server.address, retry=RetryPolicy(retry_overloaded=True), random=lambda: 0.0) as client,
    ):
        assert (await client.generate()).text == TEXT
    assert client.waits == [pytest.approx(1.6)]  # the server's retry-after plus the backoff


async def test_models_are_listed_with_retries(kind: str) -> None:
    async with (
        Server(FakeRouter()) as server,
        AnyClient(kind, server.address, api_key="k", retry=RetryPolicy(lost_servers=1)) as client,
    ):
        server.router.model_failures = [Code.UNAVAILABLE]
        (model,) = await client.models()
        assert (model.id, model.drafters, model.verifiers, model.drafts) == ("demo", ("ngram",), 1, 0)
        assert server.router.metadata[-1]["authorization"] == "Bearer k"
        server.router.model_failures = [Code.UNAVAILABLE, Code.UNAVAILABLE]
        with pytest.raises(UnavailableError, match="scripted"):
            await client.models()
        server.router.model_failures = [Code.UNAUTHENTICATED]
        with pytest.raises(AuthenticationError):
            await client.models()
    with pytest.raises(StreamClosedError):
        await client.models()


async def test_invalid_arguments_are_never_sent(kind: str) -> None:
    wrong: list[dict[str, Any]] = [{"temperature": -1}, {"timeout": 0}, {"traceparent": "x"}, {"stop": "word"}]
    async with Server(FakeRouter()) as server, AnyClient(kind, server.address) as client:
        for options in wrong:
            with pytest.raises(InvalidRequestError, match=next(iter(options))):
                await client.generate(**options)
        with pytest.raises(TypeError, match="temprature"):
            await client.generate(temprature=1)
    assert server.router.requests == []


async def test_closing_the_client_cancels_a_stream_that_has_begun() -> None:
    async with Server(FakeRouter(Act(tokens=3, hang=True))) as server, AnyClient("async", server.address) as client:
        stream = client.stream()
        await anext(stream)
        await bounded(server.router.hanging.wait())
        await client.close()
        assert stream.inner._call.done()
        await bounded(server.router.cancelled.wait())
