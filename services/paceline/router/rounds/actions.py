"""The output of the rounds state machine: the I/O that its driver must perform."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from paceline.common.types.draft_tree import Commits, Trees
from paceline.common.types.errors import PacelineError
from paceline.common.types.facts import RoundFact
from paceline.common.types.messages import DraftTask, SessionOpen, VerifyTask
from paceline.common.types.requests import Event
from paceline.common.types.workers import Release, Side

RoundObserver = Callable[[Sequence[RoundFact]], None]  # takes the rounds of one step


@dataclass(frozen=True, slots=True)
class Open:
    """Open a session on a worker. The driver must always call back ``Rounds.opened`` or ``Rounds.open_failed``."""

    side: Side
    address: str
    opening: SessionOpen
    timeout_s: float


@dataclass(slots=True)
class Actions:
    """Pending work for the driver. Tasks are grouped by worker address, and each group is sent as one message."""

    drafts: dict[str, list[DraftTask]] = field(default_factory=lambda: defaultdict(list))
    verifies: dict[str, list[VerifyTask]] = field(default_factory=lambda: defaultdict(list))
    commits: dict[str, list[Commits]] = field(default_factory=lambda: defaultdict(list))
    trees: dict[str, list[Trees]] = field(default_factory=lambda: defaultdict(list))
    opens: list[Open] = field(default_factory=list)
    releases: list[Release] = field(default_factory=list)
    events: list[tuple[str, Event | PacelineError]] = field(default_factory=list)  # by session id; an error is final

    def __bool__(self) -> bool:
        return any((self.verifies, self.events, self.drafts, self.commits, self.trees, self.opens, self.releases))
