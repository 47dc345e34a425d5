"""RequestState without sockets or a clock: the response is complete wherever its streams fail."""

from __future__ import annotations

from collections.abc import Sequence

import grpc
import pytest
from hypothesis import given
from hypothesis import strategies as st
from paceline_client import Chunk, ConnectionLostError, Generation, RetryPolicy
from paceline_client._errors import TRUNCATED, RpcFailure
from paceline_client._proto import generation_pb2
from paceline_client._resume import RequestState

from tests.unit.client.test_client_scripted import OUTPUT_TOKENS, Act, FakeRouter, assert_complete

LOST = RpcFailure(grpc.StatusCode.UNAVAILABLE, "gone")
FULL = RpcFailure(grpc.StatusCode.RESOURCE_EXHAUSTED, "full", retry_after_s=1.0)

# None breaks before Started; a number after that many tokens of the stream.
breaks = st.lists(
    st.tuples(st.none() | st.integers(0, len(OUTPUT_TOKENS)), st.sampled_from([LOST, FULL, TRUNCATED])), max_size=12
)


def play(script: Sequence[tuple[int | None, RpcFailure]]) -> tuple[Generation, list[Chunk], list[float]]:
    """Run a request through scripted stream failures, in virtual time."""
    policy = RetryPolicy(start_budget_s=1e6, retry_overloaded=True)
    request = generation_pb2.GenerateRequest(text="hello")
    state = RequestState(request, policy=policy, timeout_s=1e6, now=0.0, random=lambda: 0.5)
    router, now = FakeRouter(), 0.0
    chunks: list[Chunk] = []
    delays: list[float] = []
    acts = [(Act(tokens=count, start=count is not None), failure) for count, failure in script] + [(Act(), LOST)]
    for act, failure in acts:
        for response in router.play(state.next_request(), act):
            now += 0.25
            chunk = state.feed(response, now)
            if chunk is not None:
                chunks.append(chunk)
        if state.done:
            break
        delays.append(state.on_failure(failure, now))
        now += delays[-1]
    return state.generation(now), chunks, delays


@given(breaks)
def test_nothing_is_lost_or_repeated_whatever_breaks(script: list[tuple[int | None, RpcFailure]]) -> None:
    response, chunks, _ = play(script)
    assert_complete(response)
    assert [token for chunk in chunks for token in chunk.tokens] == list(response.tokens)
    assert "".join(chunk.text for chunk in chunks) == response.text
    sources = [token.source.value for token in response.tokens]
    assert response.speculation.accepted_tokens == sources.count("accepted")
    assert response.speculation.rounds == len(chunks)


@given(breaks)
def test_recovery_is_deterministic(script: list[tuple[int | None, RpcFailure]]) -> None:
    assert play(script) == play(script)


def test_giving_up_keeps_the_partial_output() -> None:
    state = RequestState(
        generation_pb2.GenerateRequest(text="hello"),
        policy=RetryPolicy(budget_s=0),
        timeout_s=1.0,
        now=0.0,
        random=lambda: 0.0,
    )
    for response in FakeRouter().play(state.next_request(), Act(tokens=3)):
        state.feed(response, 0.1)
    with pytest.raises(ConnectionLostError) as caught:
        state.on_failure(LOST, 0.2)
    assert caught.value.received == state.received
    assert state.received.token_ids == tuple(OUTPUT_TOKENS[:3])
