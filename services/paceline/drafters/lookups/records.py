"""How often the lookups' guesses have been accepted, in all sessions and in each.

Equally long matches are not equally reliable. An earlier answer to a similar prompt may share only its boilerplate with
the new one, whereas the answer to the same prompt is right throughout. Each origin of guesses therefore has its own
record, in which failures cannot hide behind another's successes. So has a guess's first token, which follows the very
point at which the previous draft failed or ended.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence

from paceline.drafters.lookups.ranking import GRADE_PRIORS
from paceline.speculation.acceptance import AcceptanceTable, SessionAcceptance

PRIOR_WEIGHT = 6.0  # tokens; the priors are those of agents' transcripts, and other traffic soon shows its own rates
SESSION_LEARNING_RATE = 0.25  # so that a few failures in a row silence an origin for the session
_FIRST_TOKEN = len(GRADE_PRIORS)  # added to its grade


def new_tables() -> Mapping[str, AcceptanceTable]:
    """Return the records that all sessions share, by origin."""
    return defaultdict(lambda: AcceptanceTable(2 * GRADE_PRIORS, PRIOR_WEIGHT, SESSION_LEARNING_RATE))


class SessionRecords:
    """One session's acceptance estimates for each origin of lookup drafts. ``text`` grows with the session."""

    def __init__(self, tables: Mapping[str, AcceptanceTable], text: Sequence[int]) -> None:
        self._tables = tables
        self._text = text
        self._views: dict[str, SessionAcceptance] = {}
        self._unscored: list[SessionAcceptance] = []
        self._base_len = 0

    def begin_round(self, base_len: int) -> None:
        """Score the previous round's guesses, whether or not they were sent."""
        self._base_len = base_len
        while self._unscored:
            self._unscored.pop().begin_round(self._text, base_len)

    def add(self, origin: str, tokens: Sequence[int], grades: bytes) -> tuple[float, ...]:
        """Record this round's guess of an origin, and return its tokens' probabilities of acceptance."""
        if not tokens:
            return ()
        if (view := self._views.get(origin)) is None:
            view = self._views[origin] = self._tables[origin].new_session()
        view.begin_round(self._text, self._base_len)
        self._unscored.append(view)
        return view.add_all(tokens, [grades[0] + _FIRST_TOKEN, *grades[1 : len(tokens)]])
