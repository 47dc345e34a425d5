"""The order in which waiting tickets get one resource.

**Between tenants**, this is start-time fair queueing (Goyal, Vin, Cheng, SIGCOMM 1996) over tokens, as in the virtual
token counter (Sheng et al., arXiv 2401.00588). A tenant's start tag is its work so far divided by its weight. The
smallest tag is next and becomes the virtual time. A tenant that starts waiting has its tag raised to the virtual time,
so idling earns no credit.

**Within a tenant**, serving a backlog oldest first would make every later request late too. So timely tickets go first,
and among them the shortest prefill, which lets the most meet the target. Late ones follow oldest first.
"""

import math
from bisect import insort
from collections import defaultdict
from dataclasses import dataclass, field
from operator import attrgetter

from paceline.router.placement.ticket import Ticket


@dataclass(slots=True, eq=False)
class Line:
    """One tenant's waiting tickets."""

    start_tag: float = 0.0
    timely: list[Ticket] = field(default_factory=list)
    late: list[Ticket] = field(default_factory=list)

    def __len__(self) -> int:
        return len(self.timely) + len(self.late)


class FairOrder:
    def __init__(self) -> None:
        self.lines: defaultdict[str, Line] = defaultdict(Line)  # bounded by the tenants that the keys file has named
        self._waiting: dict[str, Line] = {}  # those with tickets
        self._virtual_time = 0.0
        self._next_late_at = math.inf  # no timely ticket is late before this

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def add(self, ticket: Ticket) -> None:
        line = self.lines[ticket.tenant]
        if not line:
            self.drop_idle_credit(ticket.tenant)
            self._waiting[ticket.tenant] = line
        insort(line.timely, ticket, key=lambda each: (0 if each.has_begun else each.expected_tokens, each.arrived_at))
        self._next_late_at = min(self._next_late_at, ticket.latest_start_at)

    def remove(self, ticket: Ticket) -> None:
        line = self.lines[ticket.tenant]
        (line.timely if ticket in line.timely else line.late).remove(ticket)
        if not line:
            del self._waiting[ticket.tenant]

    def by_turn(self, now: float) -> list[tuple[str, Line]]:
        """Return the tenants that wait, with the next one first."""
        if now > self._next_late_at:
            self._mark_late(now)
        return sorted(self._waiting.items(), key=lambda item: item[1].start_tag)

    def advance(self, start_tag: float) -> None:
        """Set the virtual time to the smallest tag that competes for the resource."""
        self._virtual_time = max(self._virtual_time, start_tag)

    def charge(self, ticket: Ticket, num_tokens: float) -> None:
        self.lines[ticket.tenant].start_tag += num_tokens / ticket.quota.weight

    def drop_idle_credit(self, tenant: str) -> None:
        line = self.lines[tenant]
        line.start_tag = max(line.start_tag, self._virtual_time)

    def _mark_late(self, now: float) -> None:
        self._next_late_at = math.inf
        for line in self._waiting.values():
            for ticket in list(line.timely):
                if ticket.is_late(now):
                    line.timely.remove(ticket)
                    insort(line.late, ticket, key=attrgetter("timeout_at"))
                elif not ticket.has_begun:
                    self._next_late_at = min(self._next_late_at, ticket.latest_start_at)
