"""Identifies a request across its calls, so that a retry is not charged for output that a lost call had begun."""

from __future__ import annotations

import secrets

from paceline_client._errors import RpcFailure
from paceline_client.transport import IDEMPOTENCY_KEY, RETRY_NUMBER_KEY

_KEY_BYTES = 16


class Idempotency:
    """The key and the retry count of a request that has not started. Afterwards, its session id identifies it."""

    def __init__(self) -> None:
        self._key = secrets.token_hex(_KEY_BYTES)
        self._retry_number = 0

    def metadata(self) -> tuple[tuple[str, str], ...]:
        if not self._retry_number:
            return ((IDEMPOTENCY_KEY, self._key),)
        return (IDEMPOTENCY_KEY, self._key), (RETRY_NUMBER_KEY, str(self._retry_number))

    def on_failure(self, failure: RpcFailure) -> None:
        if self._retry_number or failure.server_lost:
            self._retry_number += 1
        else:
            # A refused call cost nothing. As a new request, the next one spares the router the search for a receipt.
            self._key = secrets.token_hex(_KEY_BYTES)
