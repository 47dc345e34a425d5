"""Leader election with a Kubernetes Lease, following client-go.

The ``kubernetes`` package's election is not used because it cannot be queried before each action.

A candidate writes the Lease if it is free, already its own, or unchanged for its whole duration. The write carries the
resource version that was read, so one of two competing candidates gets a conflict. Clocks are never compared across
machines. A leader acts only for half the duration, counted from before its last write, so that its actions have
finished before another candidate can take over.

Each renewal also stores the leader's state in an annotation, which needs no further permission and has only one writer.
It also names an owner, so that Kubernetes deletes the Lease when the pools are uninstalled.
"""

import math
from collections.abc import Callable
from datetime import UTC, datetime
from http import HTTPStatus

from paceline.discovery.kube import Kube, KubeError, Object

LEASE_DURATION_S = 30
RENEW_INTERVAL_S = 5.0
STATE_ANNOTATION = "paceline/autoscaler-state"


async def read_saved_state(kube: Kube, lease: str) -> str:
    """Return the state that the last leader stored, or an empty string. Raises KubeError."""
    metadata = (await _read(kube, lease)).get("metadata", {})
    return str(metadata.get("annotations", {}).get(STATE_ANNOTATION, ""))


async def _read(kube: Kube, lease: str) -> Object:
    try:
        return await kube.call("GET", f"leases/{lease}")
    except KubeError as error:
        if error.status != HTTPStatus.NOT_FOUND:
            raise
    return {}


class LeaderElector:
    def __init__(self, kube: Kube, lease: str, identity: str, clock: Callable[[], float]) -> None:
        self._kube = kube
        self._name = lease
        self._identity = identity
        self._clock = clock  # monotonic seconds
        self._lease: Object = {}  # as last observed
        self._lease_changed_at = self._leader_until = -math.inf

    @property
    def is_leader(self) -> bool:
        return self._clock() < self._leader_until

    async def campaign(self, state: str | None = None, owner: Object | None = None) -> None:
        """Acquire or renew the Lease if possible, and store ``state`` and ``owner``, if given. Raises KubeError."""
        started_at = self._clock()
        lease = await _read(self._kube, self._name)
        if lease != self._lease:
            self._lease = lease
            self._lease_changed_at = self._clock()
        holder = lease.get("spec", {}).get("holderIdentity")
        if holder != self._identity:
            self._leader_until = -math.inf
        free = holder in {None, "", self._identity} or started_at >= self._lease_changed_at + LEASE_DURATION_S
        if free and await self._write(self._identity, state, owner):
            self._leader_until = started_at + LEASE_DURATION_S / 2

    async def resign(self) -> None:
        """Release the Lease, so that another candidate need not wait for it to expire. Raises KubeError."""
        if self.is_leader:
            self._leader_until = -math.inf
            await self._write("")

    async def _write(self, holder: str, state: str | None = None, owner: Object | None = None) -> bool:
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        spec = {"holderIdentity": holder, "leaseDurationSeconds": LEASE_DURATION_S, "renewTime": now}
        method, path = ("PUT", f"leases/{self._name}") if self._lease else ("POST", "leases")
        metadata = dict(self._lease.get("metadata", {"name": self._name}))
        if state is not None:
            metadata["annotations"] = metadata.get("annotations", {}) | {STATE_ANNOTATION: state}
        if owner is not None:
            metadata["ownerReferences"] = [owner]
        body = self._lease | {"metadata": metadata, "spec": spec}
        try:
            self._lease = await self._kube.call(method, path, body)
        except KubeError as error:
            if error.status != HTTPStatus.CONFLICT:
                raise
            return False
        return True
