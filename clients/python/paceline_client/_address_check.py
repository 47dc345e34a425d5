"""Tells a wrong address from a server that is down, so that a mistake does not look like a hang."""

from __future__ import annotations

import logging
from typing import Any

from paceline_client._errors import RpcFailure, UnavailableError
from paceline_client._failover import Failover
from paceline_client._retry import RetryPolicy
from paceline_client._types import Partial

log = logging.getLogger("paceline_client")

_SHORT_BUDGET_S = 5.0  # Up to this, the error comes soon enough without a warning.


class AddressCheck:
    """The latest failure at each address, for one call that no server has taken yet."""

    def __init__(self, servers: Failover[Any], policy: RetryPolicy) -> None:
        self._servers = servers
        self._budget_s = min(policy.budget_s, policy.start_budget_s)
        self._failures: dict[int, RpcFailure] = {}

    def before_retry(self, index: int, failure: RpcFailure, received: Partial | None = None) -> None:
        """Raise UnavailableError if every address speaks another protocol.

        An address where nothing answers may belong to a server that is starting, so it only causes a warning.
        """
        self._failures[index] = failure
        failures = self._failures.values()
        if len(failures) < len(self._servers.items) or not all(each.unreachable for each in failures):
            return
        summary = "; ".join(map(str, failures))
        if all(each.wrong_protocol for each in failures):
            raise UnavailableError(summary, received=received)
        if self._budget_s > _SHORT_BUDGET_S and not self._servers.has_warned:
            self._servers.has_warned = True
            log.warning("Paceline: %s; retrying, in case the server is starting", summary)
