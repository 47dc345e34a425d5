"""The lookup that drafts from a request's predicted output. ``speculation.prediction`` finds the place in it."""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass

from paceline.common.types.messages import PREDICTION, Proposal
from paceline.drafters.interface import DraftRequest, DraftSession, Lookup
from paceline.drafters.lookups.ranking import grade
from paceline.speculation.prediction import Alignment

CATCH_UP_TOKENS = 128  # aligned per round; any before them are skipped
MATCH_WEIGHT = 2  # a match in the expected output is as good evidence as one this many times as long in other text
START_CREDIT = 4  # tokens added to a match that begins where the prediction does
_MATCH_EDGES = (3, 4, 6, 9, 17, 32, 64, 128)  # between buckets of a match's length
_MATCH_PRIORS = (0.3, 0.45, 0.55, 0.7, 0.8, 0.92, 0.975, 0.99, 0.997)
_GRADES = bytes(grade(_MATCH_PRIORS[bisect_right(_MATCH_EDGES, length)]) for length in range(_MATCH_EDGES[-1] + 1))
_NO_MATCH = Lookup(Proposal((), PREDICTION, PREDICTION), 0)


@dataclass(slots=True)
class _Cursor:
    session: DraftSession
    alignment: Alignment
    length: int  # of the session's text that is aligned

    def advance(self, length: int) -> None:
        start = max(self.length, length - CATCH_UP_TOKENS)
        if start > self.length:
            self.alignment.skip()
        for token in self.session.tokens[start:length]:
            self.alignment.feed(token)
        self.length = length


class PredictionDrafter:
    name = model_id = PREDICTION
    needs_features = False

    def __init__(self) -> None:
        self._cursors: dict[str, _Cursor] = {}  # of the sessions that have a prediction

    def open(self, session: DraftSession) -> None:
        self.close(session.session_id)
        if session.prediction:
            self._cursors[session.session_id] = _Cursor(session, Alignment.of(session.prediction), session.prompt_len)

    def close(self, session_id: str) -> None:
        self._cursors.pop(session_id, None)

    def propose(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        return [found.proposal for found in self.look_up(requests)]

    def look_up(self, requests: Sequence[DraftRequest]) -> list[Lookup]:
        return [self._look_up(request) if request.session_id in self._cursors else _NO_MATCH for request in requests]

    def _look_up(self, request: DraftRequest) -> Lookup:
        cursor = self._cursors[request.session_id]
        cursor.advance(request.base_len)
        return _draft(cursor.session, cursor.alignment, request.lookup_limit)


def _draft(session: DraftSession, alignment: Alignment, max_tokens: int) -> Lookup:
    position, match_len = alignment.position, alignment.match_len
    if not match_len and alignment.suffix:
        return _NO_MATCH
    draft = session.prediction[alignment.next_span(max_tokens)]
    evidence = MATCH_WEIGHT * match_len + (START_CREDIT if match_len == position else 0)
    grades = _GRADES[evidence : evidence + len(draft)].ljust(len(draft), _GRADES[-1:])  # each token adds to the match
    return Lookup(
        Proposal(draft, PREDICTION, PREDICTION, distributions=session.one_hot(draft)), evidence, grades, PREDICTION
    )
