"""Client addresses, status mapping and retry policy, without a server."""

from __future__ import annotations

from math import nan
from typing import Any

import grpc
import pytest
from paceline_client import InvalidRequestError, RetryPolicy
from paceline_client._config import Config
from paceline_client._errors import RpcFailure
from paceline_client._failover import Failover
from paceline_client._retry import RetryState


def load(address: Any = None, api_key: str | None = None, **environ: str) -> Config:
    return Config.load(address, api_key, 1.0, RetryPolicy(), environ)


def test_arguments_override_the_environment_which_overrides_defaults() -> None:
    assert load().addresses == ("127.0.0.1:9000",)
    assert load().metadata() == ()
    environ = {"PACELINE_ADDRESS": "a:1, b:2", "PACELINE_API_KEY": "from-env"}
    assert load(**environ).addresses == ("a:1", "b:2")
    assert load(**environ).metadata() == (("authorization", "Bearer from-env"),)
    config = load(["c:3"], "mine", **environ)
    assert config.addresses == ("c:3",)
    assert config.metadata("00-x") == (("authorization", "Bearer mine"), ("traceparent", "00-x"))


@pytest.mark.parametrize("address", ["[::1]:9000", "dns:///paceline:9000", "unix:/run/x.sock", "router.ns.svc:65535"])
def test_grpc_address_forms_are_accepted(address: str) -> None:
    assert load(address).addresses == (address,)


@pytest.mark.parametrize(
    "address", ["", "host", "host:", ":1", "host:0", "host:65536", "http://host:1", "a:1,,b:2", "a b:1"]
)
def test_a_malformed_address_is_an_error_wherever_it_comes_from(address: str) -> None:
    with pytest.raises(InvalidRequestError, match=r"^address: expected host:port"):
        load(address)
    with pytest.raises(InvalidRequestError, match=r"^PACELINE_ADDRESS: expected host:port"):
        load(PACELINE_ADDRESS=address)


def test_an_empty_list_of_addresses_is_an_error() -> None:
    with pytest.raises(InvalidRequestError, match="at least one host:port"):
        load([])


@pytest.mark.parametrize("key", ["", " ", "se cret", "secret\n", "clé"])
def test_a_malformed_key_is_an_error_that_does_not_show_it(key: str) -> None:
    with pytest.raises(InvalidRequestError, match=r"^PACELINE_API_KEY: ") as caught:
        load(PACELINE_API_KEY=key)
    assert not key.strip() or key not in str(caught.value)
    with pytest.raises(InvalidRequestError, match=r"^api_key: "):
        load(None, key)


@pytest.mark.parametrize(
    "options",
    [{"lost_servers": -1}, {"lost_servers": 1.5}, {"budget_s": -1}, {"start_budget_s": nan}, {"max_delay_s": "1"}],
)
def test_a_retry_policy_is_checked(options: Any) -> None:
    with pytest.raises(InvalidRequestError, match=f"retry.{next(iter(options))}"):
        RetryPolicy(**options)


def test_a_policy_may_rule_out_any_attempt() -> None:
    lost = RpcFailure(grpc.StatusCode.UNAVAILABLE)
    draining = RpcFailure(grpc.StatusCode.UNAVAILABLE, retry_after_s=0.0)
    for failure in (lost, draining):
        assert RetryState(RetryPolicy(budget_s=0), lambda: 0.0).on_failure(failure, 0.0, started=True) is None
    assert RetryState(RetryPolicy(), lambda: 0.0).on_unary_failure(lost, 0.0, deadline=0.05) is None
    assert (
        RetryState(RetryPolicy(), lambda: 0.0).on_unary_failure(
            RpcFailure(grpc.StatusCode.NOT_FOUND), 0.0, deadline=9.0
        )
        is None
    )


NOBODY = RpcFailure(grpc.StatusCode.UNAVAILABLE, "failed to connect to all addresses; last error: refused")
REFUSED = RpcFailure(grpc.StatusCode.UNAVAILABLE, "no verifier is up", retry_after_s=0.5)
FULL = RpcFailure(grpc.StatusCode.RESOURCE_EXHAUSTED, "full")
LOST = RpcFailure(grpc.StatusCode.UNAVAILABLE, "Socket closed")


@pytest.mark.parametrize("failure", [NOBODY, REFUSED, FULL])
@pytest.mark.parametrize(
    "policy", [RetryPolicy(budget_s=90), RetryPolicy(budget_s=90, first_delay_s=0, lost_servers=0)]
)
def test_retries_use_the_whole_budget_when_no_server_is_up(failure: RpcFailure, policy: RetryPolicy) -> None:
    for started in (False, True):
        retry, now = RetryState(policy, lambda: 0.0), 0.0
        while (delay := retry.on_failure(failure, now, started=started)) is not None:
            now += delay
        assert -0.6 < now - (90 if started else 60) < 1e-6


def test_lost_servers_are_limited() -> None:
    retry = RetryState(RetryPolicy(lost_servers=2), lambda: 0.0)
    retried = [
        retry.on_failure(error, 0.0, started=True) is not None for error in (NOBODY, LOST, REFUSED, NOBODY, LOST, LOST)
    ]
    assert retried == [True, True, True, True, True, False]


def test_concurrent_failures_cause_one_failover() -> None:
    servers = Failover(["a", "b", "c"])
    index, _ = servers.current()
    servers.mark_failed(index)
    servers.mark_failed(index)  # another call that was on it
    assert servers.current() == (1, "b")
    servers.mark_failed(1)
    servers.mark_failed(2)
    assert servers.current() == (0, "a")


@pytest.mark.parametrize(
    ("text", "transient"),
    [
        ("Received RST_STREAM with error code 2", True),
        ("\x1b[36mray::Router()\x1b[39m (pid=1)\n  File serve/_private/proxy.py\nKeyError: 'x'", False),
        ("Traceback (most recent call last):\n  File proxy.py", False),
        ("internal error; the service's log has the details", False),
    ],
)
def test_internal_status_is_a_server_bug_unless_it_comes_from_the_transport(text: str, transient: bool) -> None:
    assert RpcFailure(grpc.StatusCode.INTERNAL, text).transient is transient
