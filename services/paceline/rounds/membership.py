"""Which workers a router keeps links to, as a registry's lists come and links go up and down.

A registry says where to look, never who lives: it may be away, emptied, or cut off from a worker that routers reach
well. So a list can add a worker, but only its link's end removes one.

    a worker is    its link is    so it is
    listed         any            called, again and again
    draining       any            called, and cordoned: it gets sessions that nobody else can take, and no others
    not listed     up             kept as it is
    not listed     down           forgotten
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from paceline.nouns.workers import Member, Side

MAX_MEMBERS = 4096  # of a list; further ones are passed over

Key = tuple[Side, str]  # and an address


@dataclass(frozen=True, slots=True)
class MembershipChange:
    """What to do about links."""

    connect: tuple[Key, ...] = ()
    forget: tuple[Key, ...] = ()


class Membership:
    """Of one router. Invariant: there is a link for exactly those that are listed or up."""

    def __init__(self) -> None:
        self.cordoned: set[str] = set()  # addresses
        self._listed: dict[Key, Member] = {}
        self._up: set[Key] = set()

    def listed(self, members: Iterable[Member]) -> MembershipChange:
        """A registry's whole list, as it is now."""
        # Of two entries for one address the draining one is the past: its successor has taken the address over.
        ordered = sorted(members, key=lambda each: (each.address, each.side.value, not each.draining))[:MAX_MEMBERS]
        before, self._listed = self._listed, {(each.side, each.address): each for each in ordered}
        change = MembershipChange(
            connect=tuple(key for key in self._listed if key not in before and key not in self._up),
            forget=tuple(key for key in before if key not in self._listed and key not in self._up),
        )
        self.cordoned.difference_update(address for _, address in (*self._listed, *change.forget))
        self.cordoned.update(each.address for each in self._listed.values() if each.draining)
        return change

    def up(self, key: Key) -> None:
        """A link has reached its worker."""
        self._up.add(key)

    def down(self, key: Key) -> MembershipChange:
        """A link that was up has lost its worker."""
        self._up.remove(key)
        if key in self._listed:
            return MembershipChange()
        self.cordoned.discard(key[1])
        return MembershipChange(forget=(key,))
