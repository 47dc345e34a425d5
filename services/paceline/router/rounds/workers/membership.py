"""Decides which workers the router keeps connections to, from registry updates and connection state.

The registry provides discovery, not liveness: it may be down, emptied, or cut off from a worker that routers can still
reach. A registry update can therefore add a worker, but a connected worker is removed only once it disconnects.

    registry entry   connection   result
    listed           any          connect, retrying indefinitely
    draining         any          connect, and cordon: it gets only sessions that no other worker can take
    absent           up           keep
    absent           down         forget
"""

from collections.abc import Iterable
from dataclasses import dataclass

from paceline.common.types.workers import MAX_MEMBERS, Member, Side

WorkerKey = tuple[Side, str]  # side and address


@dataclass(frozen=True, slots=True)
class MembershipChange:
    """The connections that the driver must open and drop."""

    connect: tuple[WorkerKey, ...] = ()
    forget: tuple[WorkerKey, ...] = ()


class Membership:
    """One router's members. Invariant: a link exists for exactly the workers that are listed or connected."""

    def __init__(self) -> None:
        self.cordoned: set[str] = set()  # addresses
        self._listed: dict[WorkerKey, Member] = {}
        self._up: set[WorkerKey] = set()

    def update(self, members: Iterable[Member]) -> MembershipChange:
        """Apply the registry's complete current list."""
        # If an address is listed twice, the draining entry is stale: a successor has taken over the address.
        ordered = sorted(members, key=lambda member: (member.address, member.side.value, not member.draining))[
            :MAX_MEMBERS
        ]
        previous, self._listed = self._listed, {(member.side, member.address): member for member in ordered}
        change = MembershipChange(
            connect=tuple(key for key in self._listed if key not in previous and key not in self._up),
            forget=tuple(key for key in previous if key not in self._listed and key not in self._up),
        )
        self.cordoned.difference_update(address for _, address in (*self._listed, *change.forget))
        self.cordoned.update(member.address for member in self._listed.values() if member.draining)
        return change

    def up(self, key: WorkerKey) -> None:
        self._up.add(key)

    def down(self, key: WorkerKey) -> MembershipChange:
        self._up.remove(key)
        if key in self._listed:
            return MembershipChange()
        self.cordoned.discard(key[1])
        return MembershipChange(forget=(key,))
