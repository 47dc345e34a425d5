"""Retry policy and backoff. Time and randomness are passed in, so this module is deterministic."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field

from paceline_client import _checks as checks
from paceline_client._errors import RpcFailure

_MIN_DELAY_S = 0.05  # Retries are normally limited by time alone, so a zero delay would be a busy loop.


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """How to retry when a server fails, before or during a response.

    Retrying stops at the first limit reached, or at the request's timeout. Without a timeout, it stops after ten
    minutes of outages without a new token. A value out of range raises ``InvalidRequestError``.
    """

    budget_s: float = math.inf
    """The total seconds a request may stall because of failures. 0 disables retries. By default only the request's
    timeout applies, because giving up abandons a partial response."""
    start_budget_s: float = 60.0
    """The same limit before the response starts. The default outlasts a server restart. A port that speaks another
    protocol, such as HTTP, is not retried."""
    lost_servers: int = 16
    """How many servers in a row may accept the request and then fail without producing a token. One more ends the
    request, because it may be what crashes them."""
    first_delay_s: float = 0.1
    """The delay before the first retry. It doubles with each retry. Random jitter shortens it by up to half, so that
    the clients of a failed router do not all reconnect at once."""
    max_delay_s: float = 2.0
    """The longest delay between retries, unless the server asks for more. It bounds how late a recovery is noticed."""
    retry_overloaded: bool = False
    """Whether to retry a new request when the server is overloaded. A response that has started is always retried."""
    max_consecutive_retries: int | None = field(default=None, kw_only=True)
    """The maximum number of retries in a row without a new token, or None for no limit."""
    max_total_retries: int | None = field(default=None, kw_only=True)
    """The maximum number of retries over the whole request, or None for no limit."""

    def __post_init__(self) -> None:
        for name in ("lost_servers", "max_consecutive_retries", "max_total_retries"):
            count = getattr(self, name)
            if count is not None or name == "lost_servers":
                checks.integer(f"retry.{name}", count, 0, math.inf, "a whole number, 0 or more")
        for name in ("budget_s", "start_budget_s", "first_delay_s", "max_delay_s"):
            seconds = getattr(self, name)
            if not isinstance(seconds, (int, float)) or not seconds >= 0:  # This also rejects NaN.
                raise checks.invalid(f"retry.{name}", expected="seconds, 0 or more", got=seconds)


class RetryState:
    """Tracks one request's retries, lost servers and stall time against a policy."""

    def __init__(self, policy: RetryPolicy, random: Callable[[], float]) -> None:
        self._policy = policy
        self._random = random
        self._stalled_since: float | None = None
        self._past_stall_s = 0.0
        self._consecutive_retries = 0
        self._consecutive_lost_servers = 0
        self.total_retries = 0

    def stall_s(self, now: float) -> float:
        """Return the total stall time, including the current stall."""
        return self._past_stall_s + (0.0 if self._stalled_since is None else now - self._stalled_since)

    def on_progress(self, now: float) -> None:
        self._past_stall_s = self.stall_s(now)
        self._stalled_since = None
        self._consecutive_retries = 0
        self._consecutive_lost_servers = 0

    def on_failure(self, failure: RpcFailure, now: float, *, started: bool) -> float | None:
        """Return the seconds to wait before retrying, or None to give up. ``started`` refers to the response."""
        policy = self._policy
        if self._stalled_since is None:
            self._stalled_since = now
        self._consecutive_lost_servers += failure.server_lost
        budget_s = policy.budget_s if started else min(policy.budget_s, policy.start_budget_s)
        if (
            not budget_s
            or self._consecutive_lost_servers > policy.lost_servers
            or self._consecutive_retries == policy.max_consecutive_retries
            or self.total_retries == policy.max_total_retries
        ):
            return None
        left_s = budget_s - self.stall_s(now)
        immediate = failure.draining and not self._consecutive_retries
        delay_s = 0.0 if immediate else self._delay_s(failure.retry_after_s or 0.0, left_s)
        if delay_s > left_s:
            return None
        self._consecutive_retries += 1
        self.total_retries += 1
        return delay_s

    def on_unary_failure(self, failure: RpcFailure, now: float, deadline: float) -> float | None:
        """Like ``on_failure``, but also give up if the failure is permanent or a retry would miss the deadline."""
        if not (failure.transient or (failure.overload and self._policy.retry_overloaded)):
            return None
        delay_s = self.on_failure(failure, now, started=False)
        return None if delay_s is None or now + delay_s >= deadline else delay_s

    def _delay_s(self, retry_after_s: float, left_s: float) -> float:
        """Add backoff to the server's retry-after, shortened so that the last retry falls at the end of the budget."""
        exponential_s = self._policy.first_delay_s * 2.0 ** min(self._consecutive_retries, 1000)
        backoff_s = min(self._policy.max_delay_s, exponential_s) * (1 - self._random() / 2)
        return retry_after_s + max(_MIN_DELAY_S, min(backoff_s, left_s - retry_after_s))
