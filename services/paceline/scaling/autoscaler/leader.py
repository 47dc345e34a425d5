"""Leader election by a Lease, as client-go does it; the ``kubernetes`` client's own can't be asked before each act.

Whoever finds the Lease free, its own, or unchanged for its whole duration writes it, at the version read: of two, one
gets a conflict. Nobody compares its clock with another's. A leader acts for half of the duration from before its last
write, so that what it has begun is over when another takes the Lease.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import UTC, datetime
from http import HTTPStatus

from paceline.registry.kube import Kube, KubeError, Object

DURATION_S = 30
RENEW_S = 5.0


class Candidate:
    """Args: clock: monotonic seconds."""

    def __init__(self, kube: Kube, lease: str, identity: str, clock: Callable[[], float]) -> None:
        self._kube, self._name, self._identity, self._clock = kube, lease, identity, clock
        self._lease: Object = {}  # as last seen …
        self._since = self._leads_until = -math.inf  # … and since when it is so

    @property
    def leads(self) -> bool:
        return self._clock() < self._leads_until

    async def campaign(self) -> None:
        """Take the Lease or renew it, if it may. Raises KubeError."""
        began = self._clock()
        found = await self._read()
        if found != self._lease:
            self._lease, self._since = found, self._clock()
        holder = found.get("spec", {}).get("holderIdentity")
        if holder != self._identity:
            self._leads_until = -math.inf
        free = holder in {None, "", self._identity} or began >= self._since + DURATION_S
        if free and await self._write(self._identity):
            self._leads_until = began + DURATION_S / 2

    async def resign(self) -> None:
        """So that another needn't wait. Raises KubeError."""
        if self.leads:
            self._leads_until = -math.inf
            await self._write("")

    async def _read(self) -> Object:
        try:
            return await self._kube.call("GET", f"leases/{self._name}")
        except KubeError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
        return {}

    async def _write(self, holder: str) -> bool:
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        spec = {"holderIdentity": holder, "leaseDurationSeconds": DURATION_S, "renewTime": now}
        method, path = ("PUT", f"leases/{self._name}") if self._lease else ("POST", "leases")
        try:
            self._lease = await self._kube.call(
                method, path, {"metadata": {"name": self._name}, **self._lease, "spec": spec}
            )
        except KubeError as error:
            if error.status != HTTPStatus.CONFLICT:
                raise
            return False
        return True
