"""SDK names and arguments of release 6cae906 keep working, each with one DeprecationWarning."""

from contextlib import contextmanager
from dataclasses import replace

import grpc
import pytest
from paceline_client import ConnectionLostError, InvalidRequestError, Model, RetryPolicy, UnavailableError
from paceline_client._errors import RpcFailure
from paceline_client._options import build_request
from paceline_client._retry import RetryState

from tests.unit.client.test_client_scripted import Act, AnyClient, FakeRouter, Server

MODEL = {"id": "m", "fingerprint": "f", "numerics_class": "n", "context_length": 8, "drafters": (), "drafts": 1}
RENAMED = [
    (Model, MODEL, "targets", "verifiers"),
    (RetryPolicy, {}, "attempts", "max_consecutive_retries"),
    (RetryPolicy, {}, "total_attempts", "max_total_retries"),
]


@contextmanager
def warns_once(old):
    with pytest.warns(DeprecationWarning, match=rf"\.{old} is deprecated; use ") as caught:
        yield
    assert [warning.filename for warning in caught] == [__file__]  # Python shows it only if it points at the caller.


@pytest.mark.parametrize(("cls", "required", "old", "new"), RENAMED)
def test_old_name_works_as_keyword_and_attribute(cls, required, old, new):
    with warns_once(old):
        value = cls(**required, **{old: 3})
    assert value == cls(**required, **{new: 3})
    with warns_once(old):
        assert getattr(value, old) == 3
    with pytest.warns(DeprecationWarning, match=old):
        assert getattr(replace(value, **{old: 4}), new) == 4


@pytest.mark.parametrize("old", ["attempts", "total_attempts"])
@pytest.mark.parametrize("value", [-1, 1.5, True])
def test_invalid_attempts_are_rejected(old, value):
    with warns_once(old), pytest.raises(InvalidRequestError, match="expected a whole number"):
        RetryPolicy(**{old: value})


@pytest.mark.parametrize(("old", "resets"), [("attempts", True), ("total_attempts", False)])
@pytest.mark.parametrize("limit", [0, 3])
def test_attempts_bound_retries_and_only_consecutive_ones_reset(old, resets, limit):
    with warns_once(old):
        retry = RetryState(RetryPolicy(**{old: limit}), lambda: 0.0)
    refused = RpcFailure(grpc.StatusCode.UNAVAILABLE, "failed to connect to all addresses")

    def count_retries():
        return sum(retry.on_failure(refused, 0.0, started=True) is not None for _ in range(10))

    assert count_retries() == limit
    retry.on_progress(0.0)
    assert count_retries() == (limit if resets else 0)


@pytest.mark.parametrize("kind", ["sync", "async"])
@pytest.mark.parametrize(
    ("old", "act", "error"),
    [
        ("attempts", Act(tokens=0, start=False), UnavailableError),
        ("total_attempts", Act(tokens=1), ConnectionLostError),
    ],
)
async def test_attempts_bound_the_calls_that_a_server_sees(kind, old, act, error):
    with warns_once(old):
        policy = RetryPolicy(**{old: 2})
    async with Server(FakeRouter(*[act] * 5)) as server, AnyClient(kind, server.address, retry=policy) as client:
        with pytest.raises(error):
            await client.generate()
    assert len(server.router.requests) == 3


def test_positional_arguments_follow_82cfeeb():
    assert RetryPolicy(6, 20) == RetryPolicy(budget_s=6, start_budget_s=20)


def test_a_small_repetition_penalty_is_left_to_the_server():
    assert build_request("x", {"repetition_penalty": 0.005}).sampling.repetition_penalty == pytest.approx(0.005)
