"""After a router failure, a request resumes exactly or fails with its partial output. Both clients."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import grpc
import pytest
from paceline_client import (
    AuthenticationError,
    ConnectionLostError,
    RetryPolicy,
    ServerError,
    UnavailableError,
)
from paceline_client._proto import common_pb2, generation_pb2

from bench.lib.ports import free_port
from tests.support.waiting import FOREVER_S, bounded
from tests.unit.client.test_client_scripted import (
    OUTPUT_TOKENS,
    PROMPT,
    TEXT,
    Act,
    AnyClient,
    FakeRouter,
    Server,
    assert_complete,
    started,
    tokens_at,
)

Code = grpc.StatusCode
ACCEPTED = common_pb2.TOKEN_SOURCE_ACCEPTED
DIES = Act(tokens=4)


@pytest.fixture(params=["sync", "async"])
def kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


class Clock:
    """A manually advanced clock."""

    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now

    def pass_waits(self, client: AnyClient) -> None:
        """Advance the clock by the client's waits."""

        def wait() -> None:
            self.now += client.waits[-1]

        client.on_wait = wait


LOST = [
    (Code.UNAVAILABLE, "Socket closed"),
    (Code.ABORTED, "lease moved"),
    (Code.CANCELLED, "Client for request x disconnected."),
    (Code.INTERNAL, "Received RST_STREAM with error code 2"),
    (Code.INTERNAL, "upstream proxy failed"),
    (Code.INTERNAL, "read: Connection reset by peer"),
    (Code.INTERNAL, "The actor died unexpectedly before finishing this task."),
    (Code.INTERNAL, "The actor 0a1b is unavailable: the connection is gone. The task may have run."),
    (Code.UNKNOWN, "Stream removed"),
    (Code.UNKNOWN, ""),
    (None, "an end without Completed"),
]


@pytest.mark.parametrize(("code", "details"), LOST)
async def test_a_lost_stream_is_resumed(kind: str, code: grpc.StatusCode | None, details: str) -> None:
    async with (
        Server(FakeRouter(replace(DIES, code=code, details=details))) as server,
        AnyClient(kind, server.address) as client,
    ):
        assert_complete(response := await client.generate(max_tokens=50, seed=None))
    assert (response.resumes, response.class_changed) == (1, False)
    assert len(client.waits) == 1
    first, second = server.router.requests
    assert not first.HasField("resume")
    assert second.sampling == first.sampling  # max_tokens counts from the prompt, so it stays
    assert (second.request_id, second.model, second.WhichOneof("input")) == ("r-1", "demo", None)
    assert second.resume == generation_pb2.Resume(
        prompt_token_ids=PROMPT,
        seed=7,
        numerics_class="class-a",
        lease_epoch=1,
        session_id="s-1",
        committed_token_ids=OUTPUT_TOKENS[:4],
    )


async def test_resumes_from_every_position(kind: str) -> None:
    for count in range(len(OUTPUT_TOKENS) + 1):
        async with Server(FakeRouter(Act(tokens=count))) as server, AnyClient(kind, server.address) as client:
            assert_complete(await client.generate())
        assert list(server.router.requests[1].resume.committed_token_ids) == OUTPUT_TOKENS[:count]


async def test_repeated_failures_are_survived(kind: str) -> None:
    router = FakeRouter(*[Act(tokens=1)] * 5)
    async with Server(router) as server, AnyClient(kind, server.address) as client:
        stream = client.stream()
        chunks = [chunk async for chunk in stream]
        assert_complete(response := await stream.result())
    assert "".join(chunk.text for chunk in chunks) == TEXT
    assert [chunk.index for chunk in chunks[:6]] == [0, 1, 2, 3, 4, 5]
    assert response.resumes == 5
    assert [request.resume.lease_epoch for request in router.requests] == [0, 1, 2, 3, 4, 5]
    assert response.started.lease_epoch == 1  # the response started only once
    assert stream.inner.lease_epoch == 6


async def test_totals_cover_all_streams(kind: str) -> None:
    async with Server(FakeRouter(DIES)) as server, AnyClient(kind, server.address) as client:
        response = await client.generate()
    metrics = response.speculation
    sources = [token.source.value for token in response.tokens]
    assert metrics.accepted_tokens == sources.count("accepted")
    assert metrics.corrected_tokens == sources.count("corrected")
    assert metrics.bonus_tokens == sources.count("bonus")
    assert metrics.target_only_tokens == sources.count("target_only")
    assert (metrics.rounds, metrics.verify_rounds) == (2 + 4, 1 + 3)
    assert len(metrics.per_round_verified) == len(metrics.per_round_accepted) == 4
    assert sum(metrics.per_round_accepted) == metrics.accepted_tokens
    assert metrics.router_us == 50  # times of a lost router are lost with it


async def test_a_resume_sends_the_last_lease_epoch(kind: str) -> None:
    moved = Act(responses=(started(), tokens_at(0, [ACCEPTED], lease_epoch=5), tokens_at(1, [ACCEPTED], lease_epoch=3)))
    async with Server(FakeRouter(moved)) as server, AnyClient(kind, server.address) as client:
        assert_complete(await client.generate())
    assert server.router.requests[1].resume.lease_epoch == 5


async def test_a_numerics_class_change_stays_flagged(kind: str) -> None:
    acts = (DIES, Act(tokens=3, numerics_class="class-b"), Act(numerics_class="class-b"))
    async with Server(FakeRouter(*acts)) as server, AnyClient(kind, server.address) as client:
        stream = client.stream()
        assert not stream.inner.class_changed
        response = await stream.result()
    assert response.class_changed
    assert stream.inner.numerics_class == "class-b"
    assert response.started.numerics_class == "class-a"
    assert [request.resume.numerics_class for request in server.router.requests] == ["", "class-a", "class-b"]


async def test_a_request_that_has_not_started_is_resent(kind: str) -> None:
    router = FakeRouter(Act(start=False), Act(start=False))
    async with Server(router) as server, AnyClient(kind, server.address) as client:
        assert_complete(response := await client.generate(request_id="mine"))
    assert response.resumes == 0
    assert [request.request_id for request in router.requests] == ["mine"] * 3
    assert not any(request.HasField("resume") for request in router.requests)


async def test_only_the_calls_after_a_lost_one_are_marked_as_its_retries(kind: str) -> None:
    refused = Act(start=False, code=Code.UNAVAILABLE, trailing=(("paceline-retry-after-ms", "0"),))
    router = FakeRouter(refused, Act(start=False), refused, DIES)
    async with Server(router) as server, AnyClient(kind, server.address) as client:
        assert_complete(await client.generate())
        assert_complete(await client.generate())
    first, lost, *retries, resume, other = (metadata.get("paceline-idempotency-key") for metadata in router.metadata)
    assert (retries, resume) == ([lost, lost], None)
    assert len({first, lost, other, None}) == 4
    assert [metadata.get("paceline-retry-number") for metadata in router.metadata] == [None, None, "1", "2", None, None]


async def test_a_request_that_never_starts_fails_as_unavailable(kind: str) -> None:
    router = FakeRouter(*[Act(start=False, details="no target")] * 9)
    async with Server(router) as server, AnyClient(kind, server.address, retry=RetryPolicy(lost_servers=2)) as client:
        with pytest.raises(UnavailableError, match=r"after 2 retries .* last error: no target"):
            await client.generate()
    assert len(router.requests) == 3


async def test_waits_grow_jittered_and_bounded(kind: str) -> None:
    draws = iter([0.0, 0.5, 1.0, 0.0, 0.0])
    policy = RetryPolicy(lost_servers=5, first_delay_s=0.2, max_delay_s=1.0)
    router = FakeRouter(DIES, *[Act(tokens=0)] * 9)
    async with (
        Server(router) as server,
        AnyClient(kind, server.address, retry=policy, random=lambda: next(draws)) as client,
    ):
        with pytest.raises(ConnectionLostError, match=r"after 4 tokens .* 5 retries") as caught:
            await client.generate()
    assert client.waits == pytest.approx([0.2, 0.3, 0.4, 1.0, 1.0])
    assert caught.value.received is not None
    assert caught.value.received.text == "t0 t1 t2 t3 "
    assert caught.value.received.started is not None
    assert len(router.requests) == 6


async def test_lost_servers_count_from_the_last_new_token(kind: str) -> None:
    acts = [act for _ in range(4) for act in (Act(tokens=1), Act(tokens=0))]
    async with Server(FakeRouter(*acts)) as server:
        async with AnyClient(kind, server.address, retry=RetryPolicy(lost_servers=2)) as client:
            assert_complete(await client.generate())
        server.router.acts = list(acts)
        async with AnyClient(kind, server.address, retry=RetryPolicy(lost_servers=1)) as client:
            with pytest.raises(ConnectionLostError, match="after 1 tokens"):
                await client.generate()


def refusing(after_ms: int, **changes: Any) -> Act:
    """Script a live server that rejects the call with a retry-after."""
    return replace(Act(start=False), trailing=(("paceline-retry-after-ms", str(after_ms)),), **changes)


async def test_a_response_waits_for_servers_as_long_as_its_timeout_allows(kind: str) -> None:
    clock = Clock()
    router = FakeRouter(DIES, *[refusing(500)] * 50)
    async with Server(router) as server, AnyClient(kind, server.address, clock=clock) as client:
        clock.pass_waits(client)
        assert_complete(response := await client.generate(timeout=300))
        assert response.stall_s > 60
        router.acts = [DIES, *[refusing(500)] * 500]
        with pytest.raises(ConnectionLostError, match="after 4 tokens") as caught:
            await client.generate(timeout=300)
    assert caught.value.received is not None
    assert 290 < sum(client.waits) - response.stall_s < 300


async def test_a_response_that_has_not_begun_waits_for_less(kind: str) -> None:
    clock = Clock()
    router = FakeRouter(*[refusing(500)] * 500)
    async with (
        Server(router) as server,
        AnyClient(kind, server.address, random=lambda: 0.0, clock=clock) as client,
    ):
        clock.pass_waits(client)
        with pytest.raises(UnavailableError, match=r"in 60\.0 s"):
            await client.generate(timeout=300)


async def test_a_draining_server_causes_immediate_failover(kind: str) -> None:
    leaving = refusing(0, start=True, tokens=4)
    async with (
        Server(FakeRouter(leaving, refusing(0), leaving)) as server,
        AnyClient(kind, server.address, random=lambda: 0.0) as client,
    ):
        assert_complete(response := await client.generate())
    assert client.waits == pytest.approx([0, 0.2, 0])  # a second refusal in a row backs off
    assert response.resumes == 2


async def test_an_exhausted_recovery_budget_fails_the_request(kind: str) -> None:
    clock = Clock()
    policy = RetryPolicy(budget_s=5.0, first_delay_s=2.0, max_delay_s=2.0)
    router = FakeRouter(DIES, *[Act(tokens=0)] * 50)
    async with (
        Server(router) as server,
        AnyClient(kind, server.address, retry=policy, random=lambda: 0.0, clock=clock) as client,
    ):
        clock.pass_waits(client)
        with pytest.raises(ConnectionLostError, match=r"3 retries in 5\.0 s"):
            await client.generate()
    assert client.waits == pytest.approx([2.0, 2.0, 1.0])


async def test_stall_time_is_reported(kind: str) -> None:
    clock = Clock()
    router = FakeRouter(DIES, Act(tokens=0), Act(tokens=2))
    async with (
        Server(router) as server,
        AnyClient(
            kind, server.address, random=lambda: 0.0, clock=clock, retry=RetryPolicy(first_delay_s=0.5)
        ) as client,
    ):
        clock.pass_waits(client)
        stream = client.stream()
        response = await stream.result()
    assert client.waits == [0.5, 1.0, 0.5]
    assert response.stall_s == pytest.approx(2.0)
    assert stream.inner.stall_s == response.stall_s
    assert stream.inner.resumes == 3


async def test_no_attempt_is_made_that_can_not_meet_the_timeout(kind: str) -> None:
    async with (
        Server(FakeRouter(DIES)) as server,
        AnyClient(
            kind, server.address, retry=RetryPolicy(first_delay_s=2 * FOREVER_S, max_delay_s=2 * FOREVER_S)
        ) as client,
    ):
        with pytest.raises(ConnectionLostError):
            await client.generate(timeout=FOREVER_S)
    assert client.waits == []


async def test_a_resume_waits_for_a_full_server(kind: str) -> None:
    full = Act(start=False, code=Code.RESOURCE_EXHAUSTED, trailing=(("paceline-retry-after-ms", "1500"),))
    async with (
        Server(FakeRouter(DIES, full)) as server,
        AnyClient(kind, server.address, random=lambda: 0.0) as client,
    ):
        assert_complete(await client.generate())
    assert client.waits == pytest.approx([0.1, 1.7])


@pytest.mark.parametrize(
    ("code", "details", "error"),
    [
        (Code.INTERNAL, "internal error; the service's log has the details", ServerError),
        (Code.UNAUTHENTICATED, "key revoked", AuthenticationError),
    ],
)
async def test_permanent_errors_fail_immediately_with_partial_output(
    kind: str, code: grpc.StatusCode, details: str, error: type[Exception]
) -> None:
    async with (
        Server(FakeRouter(replace(DIES, code=code, details=details))) as server,
        AnyClient(kind, server.address) as client,
    ):
        stream = client.stream()
        with pytest.raises(error, match=details):
            await stream.result()
    assert stream.inner.received.token_ids == tuple(OUTPUT_TOKENS[:4])
    assert client.waits == []


async def test_a_stopped_router_is_replaced_by_the_next(kind: str) -> None:
    async with (
        Server(FakeRouter(Act(tokens=4, hang=True))) as first,
        Server(FakeRouter()) as second,
        AnyClient(kind, [first.address, second.address]) as client,
    ):
        stream = client.stream()
        await anext(stream)
        await bounded(first.router.hanging.wait())
        await first.stop()
        assert_complete(response := await stream.result())
        assert response.resumes == 1
        assert response.stall_s > 0
        assert_complete(await client.generate())  # stays with the one that works
    assert len(first.router.requests) == 1
    committed = list(second.router.requests[0].resume.committed_token_ids)
    assert committed in [OUTPUT_TOKENS[:count] for count in range(1, 5)], "the stop may discard unread tokens"
    assert len(second.router.requests) == 2


async def test_an_unreachable_address_is_skipped(kind: str) -> None:
    free = f"127.0.0.1:{free_port()}"
    async with Server(FakeRouter()) as server, AnyClient(kind, f"{free}, {server.address}") as client:
        assert_complete(await client.generate())
        assert len(await client.models()) == 1
    assert len(client.waits) == 1
