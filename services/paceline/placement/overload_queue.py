"""Holds the requests for one model that its verifiers cannot take yet. Times are seconds on the caller's clock.

    arrival ─▶ timely ── its first token can no longer be in time ──▶ late ── timeout, or too many ──▶ refused
                  └──▶ started ◀── no timely request needs the room ────┘

Serving a backlog oldest first makes every later request late too. So timely requests go first, and among them the
shortest prefill, which lets the most meet the target. Late ones follow oldest first.

That is the order within a tenant. Between tenants, the one with the fewest tokens for its weight is next.
"""

from __future__ import annotations

import math
from bisect import insort
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Generic, TypeVar

from paceline.placement.load import Prefill, VerifierLoad
from paceline.placement.start import LatencyTargets, StartPolicy
from paceline.types.requests import UNRESTRICTED, Quota

MAX_OVERTAKEN = 8  # requests of one queue that may be passed over because only other verifiers suit them

Key = TypeVar("Key", bound=Hashable)


@dataclass(slots=True, eq=False)
class HeldRequest(Generic[Key]):
    key: Key
    prefill: Prefill
    arrived_at: float
    tenant: str = ""
    quota: Quota = UNRESTRICTED
    has_begun: bool = False  # another choice of its request runs, so it stays timely and is never refused
    # Set by the queue:
    expected_tokens: int = 0  # of its prefill, on the verifier that has cached most
    due_at: float = math.inf  # for its first token, while it is timely
    latest_start_at: float = math.inf


@dataclass(slots=True, eq=False)
class _Tenant(Generic[Key]):
    quota: Quota
    virtual_time: float = 0.0  # its tokens so far, divided by its weight
    timely: list[HeldRequest[Key]] = field(default_factory=list)  # shortest first
    late: list[HeldRequest[Key]] = field(default_factory=list)  # oldest first


class OverloadQueue(Generic[Key]):
    """``candidates`` returns the verifiers that could run a request and have a free session."""

    def __init__(self, targets: LatencyTargets, candidates: Callable[[Key, float], Sequence[VerifierLoad]]) -> None:
        self.policy = StartPolicy(targets)
        self.requests: dict[Key, HeldRequest[Key]] = {}
        self._targets = targets
        self._candidates = candidates
        self._tenants: dict[str, _Tenant[Key]] = {}  # bounded by the tenants that the keys file has ever named
        self._waiting: dict[str, _Tenant[Key]] = {}  # those with held requests
        self._virtual_time = 0.0

    def add(self, request: HeldRequest[Key], verifiers: Sequence[VerifierLoad]) -> None:
        """``verifiers`` are all that could run it, at least one."""
        prefills = [(verifier, request.prefill.tokens_on(verifier.address)) for verifier in verifiers]
        request.expected_tokens = min(num_tokens for _, num_tokens in prefills)
        if not request.has_begun:
            request.due_at = request.arrived_at + self._targets.ttft_s
            prefill_s = min(verifier.prefill_s(num_tokens) for verifier, num_tokens in prefills)
            request.latest_start_at = min(request.due_at - prefill_s, self._expires_at(request))
        tenant = self._tenants.setdefault(request.tenant, _Tenant(request.quota))
        tenant.quota = request.quota
        if request.tenant not in self._waiting:
            tenant.virtual_time = max(tenant.virtual_time, self._virtual_time)  # idling earns no credit
            self._waiting[request.tenant] = tenant
        insort(tenant.timely, request, key=attrgetter("expected_tokens"))
        self.requests[request.key] = request

    def remove(self, request: HeldRequest[Key]) -> None:
        del self.requests[request.key]
        tenant = self._waiting[request.tenant]
        queue = tenant.timely if request in tenant.timely else tenant.late
        queue.remove(request)
        if not tenant.timely and not tenant.late:
            del self._waiting[request.tenant]

    def charge(self, name: str, num_tokens: int) -> None:
        """Count tokens towards a tenant's share. The queue itself counts the prefills."""
        if (tenant := self._tenants.get(name)) is not None:
            tenant.virtual_time += num_tokens / tenant.quota.weight

    def take_startable(
        self, verifiers: Sequence[VerifierLoad], now: float
    ) -> Iterator[tuple[HeldRequest[Key], VerifierLoad]]:
        """Yield requests while one of ``verifiers`` has room. Add each to its verifier's load before the next."""
        while self.requests and any(self.policy.has_room(verifier, now) for verifier in verifiers):
            self._mark_late(now)
            if (start := self._next_start(now)) is None:
                return
            request, verifier = start
            earliest = min(tenant.virtual_time for tenant in self._waiting.values())
            self._virtual_time = max(self._virtual_time, earliest)
            self.charge(request.tenant, request.prefill.tokens_on(verifier.address))
            self.remove(request)
            yield start

    def take_refused(self, now: float) -> Iterator[HeldRequest[Key]]:
        """Yield the late requests that have timed out, or exceed their tenant's share of the queue."""
        self._mark_late(now)
        total_weight = sum(tenant.quota.weight for tenant in self._waiting.values())
        for tenant in list(self._waiting.values()):
            limit = math.ceil(self._targets.max_late * tenant.quota.weight / total_weight)
            if tenant.quota.max_waiting is not None:
                limit = min(limit, tenant.quota.max_waiting)
            while tenant.late and (len(tenant.late) > limit or now >= self._expires_at(tenant.late[0])):
                request = tenant.late[0]
                self.remove(request)
                yield request

    def most_expendable(self, name: str | None, now: float) -> HeldRequest[Key] | None:
        """Return the oldest late request of the named tenant, or of the one with the most for its weight."""
        self._mark_late(now)
        tenants = [tenant for other, tenant in self._waiting.items() if tenant.late and name in {None, other}]
        fullest = max(tenants, key=lambda tenant: len(tenant.late) / tenant.quota.weight, default=None)
        return None if fullest is None else fullest.late[0]

    def _expires_at(self, request: HeldRequest[Key]) -> float:
        return request.arrived_at + self._targets.queue_timeout_s

    def _mark_late(self, now: float) -> None:
        for tenant in self._waiting.values():
            for request in [request for request in tenant.timely if request.latest_start_at < now]:
                tenant.timely.remove(request)
                request.due_at = math.inf
                insort(tenant.late, request, key=attrgetter("arrived_at"))

    def _next_start(self, now: float) -> tuple[HeldRequest[Key], VerifierLoad] | None:
        for tenant in sorted(self._waiting.values(), key=attrgetter("virtual_time")):
            for request in tenant.timely[:MAX_OVERTAKEN] + tenant.late[:MAX_OVERTAKEN]:
                verifier = self.policy.choose(request.prefill, self._candidates(request.key, now), now, request.due_at)
                if verifier is not None:
                    return request, verifier
        return None
