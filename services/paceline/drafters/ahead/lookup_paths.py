"""Keeps one guessed path for each session that is drafted ahead, without searching for every session in every step.

A search mostly finds nothing worth verifying. So a path is reused while the text follows it, and only sessions that
are copying search at once when it runs out. The others take turns.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from heapq import nsmallest
from itertools import takewhile
from operator import attrgetter, eq

from paceline.common.types.draft_tree import FRACTIONS, MAX_PATH_TOKENS, TOKEN_BYTES, Paths
from paceline.common.types.messages import Proposal, Proposer
from paceline.drafters.interface import AheadRequest, DraftedRow, DraftRequest, DraftSession
from paceline.speculation.pricing import FREE

MIN_TURNS = 2  # per message
TURN_INTERVAL_S = 0.001  # a search takes up to a tenth of this, and a step has a turn for each
MAX_URGENT_SEARCHES = 64  # per message
MIN_COPIED_TOKENS = 6  # a session whose text has followed this much of its paths is copying
EDIT_TOKENS = 16  # and it counts as copying for this many more
OPENING_TOKENS = 4  # for which a new session counts as copying
MIN_PATH_GAIN = 0.02  # expected tokens that repay sending a path by itself
_SEARCHED_AT = attrgetter("searched_at")


@dataclass(slots=True)
class _Session:
    text: list[int]
    request: AheadRequest = field(init=False)  # this and the next: as of the last message
    text_len: int = 0
    copying_until: int = 0  # a length of the text
    searched_at: int = 0  # the number of a message
    num_copied: int = 0  # on earlier paths, since the text last left one
    position: int = 0  # where its path begins
    tokens: list[int] = field(default_factory=list)
    paths: Paths | None = None
    limits: DraftRequest | None = None  # under which it was found
    is_sent: bool = False  # by itself, so that the verifier keeps it

    def follow(self, request: AheadRequest, text_len: int) -> bool:
        """Drop a path that is no longer valid. Return whether a search could find a much longer one."""
        self.request = request
        self.text_len = text_len
        if not self.searched_at:  # predictions and earlier completions match from the start
            self.copying_until = text_len + OPENING_TOKENS
        if self.paths is None:
            return True
        depth: int = sum(takewhile(bool, map(eq, self.tokens, self.text[self.position : text_len])))
        if self.num_copied + depth >= MIN_COPIED_TOKENS:
            self.copying_until = text_len + EDIT_TOKENS
        if self.position + depth < text_len or depth == len(self.tokens) or self.limits is not request.limits:
            self.paths = None
            return True
        return 4 * depth > len(self.tokens)

    def take(self, proposal: Proposal) -> None:
        limits = self.request.limits
        guardrail = dict(limits.proposer_limits).get(proposal.proposer_model_id, MAX_PATH_TOKENS)
        depth = self.text_len - self.position
        tokens = list(proposal.tokens)
        self.is_sent = self.is_sent and self.paths is not None and tokens == self.tokens[depth:]
        self.num_copied = self.num_copied + depth if self.paths else 0
        self.position = self.text_len
        self.tokens = tokens
        self.paths = Paths.of(proposal, min(limits.lookup_limit, guardrail)) if tokens and guardrail else None
        self.limits = limits

    def expected_gain(self) -> float:
        """Of a new path. The step in flight decodes its first token before it arrives."""
        if self.paths is None:
            return 0.0
        first, *later = map(FRACTIONS.__getitem__, self.paths.confidences[1:])
        return first * self.request.limits.prices.best_prefix(later)[1]

    def row(self, row_costs: bytes) -> DraftedRow:
        paths = self.paths
        assert paths is not None
        start = 1 + self.text_len - self.position  # after the separator and the tokens committed since
        tokens = paths.tokens[:TOKEN_BYTES] + paths.tokens[TOKEN_BYTES * start :]
        confidences = paths.confidences[:1] + paths.confidences[start:]
        proposer = Proposer(paths.drafter, paths.proposer_model_id)
        return DraftedRow(self.request, self.text_len, row_costs, proposer, paths.max_draft_tokens, tokens, confidences)


class LookupPaths:
    """``search`` returns a proposal with confidences for each request, in order."""

    def __init__(self, search: Callable[[Sequence[DraftRequest]], Sequence[Proposal]]) -> None:
        self._search = search
        self._sessions: dict[str, _Session] = {}
        self._num_messages = 0

    def open(self, session: DraftSession) -> None:
        self._sessions[session.session_id] = _Session(session.tokens)

    def close(self, session_id: str) -> None:
        self._sessions.pop(session_id, None)

    def add_to(self, rows: Sequence[DraftedRow]) -> list[DraftedRow]:
        """Add the paths to a model's trees. A tree replaces the one before it, so each repeats its path."""
        sessions = [self._sessions.get(row.request.limits.session_id) for row in rows]
        urgent = []
        waiting = []
        for row, session in zip(rows, sessions, strict=True):
            if session is None:
                continue
            if session.follow(row.request, row.position) and session.text_len < session.copying_until:
                urgent.append(session)
            else:
                waiting.append(session)
        self._renew(urgent, waiting)
        extended = []
        for row, session in zip(rows, sessions, strict=True):
            if session is None or session.paths is None:
                extended.append(row)
                continue
            if row.tokens:
                extended.append(row)
            extended.append(session.row(row.row_costs))
        return extended

    def new_trees(self, requests: Sequence[AheadRequest]) -> list[DraftedRow]:
        """For sessions without a model's tree, return the paths that are worth verifying and that verifiers lack."""
        urgent = []
        waiting = []
        for request in requests:
            session = self._sessions.get(request.limits.session_id)
            if session is None:
                continue
            text_len = len(session.text)
            if text_len == session.text_len and session.request.limits is request.limits:  # no commit has come
                continue
            is_running_out = session.follow(request, text_len)
            if session.is_sent and not is_running_out:
                continue
            if session.paths is not None or text_len < session.copying_until:
                urgent.append(session)
            else:
                waiting.append(session)
        rows = []
        for session in self._renew(urgent, waiting):
            if not session.is_sent and session.expected_gain() >= MIN_PATH_GAIN:
                session.is_sent = True
                rows.append(session.row(session.request.row_costs()))
        return rows

    def _renew(self, urgent: Sequence[_Session], waiting: Sequence[_Session]) -> list[_Session]:
        """Search for the sessions whose turn it is, and return them."""
        self._num_messages += 1
        sessions = nsmallest(MAX_URGENT_SEARCHES, urgent, _SEARCHED_AT)
        if waiting:
            num_turns = max(MIN_TURNS, int(waiting[0].request.schedule.interval_s / TURN_INTERVAL_S))
            sessions += nsmallest(num_turns, waiting, _SEARCHED_AT)
        if sessions:
            proposals = self._search([_for_two_rounds(session) for session in sessions])
            for session, proposal in zip(sessions, proposals, strict=True):
                session.searched_at = self._num_messages
                session.take(proposal)
        return sessions


def path_length(max_draft_tokens: int) -> int:
    """The round in flight uses up the start of a path before the tree arrives, so a path spans two rounds."""
    return min(2 * max_draft_tokens + 1, MAX_PATH_TOKENS) if max_draft_tokens else 0


def _for_two_rounds(session: _Session) -> DraftRequest:
    limits = session.request.limits
    return replace(
        limits,
        base_len=session.text_len,
        prices=FREE,  # the verifier applies them, once it knows how much of the path the text has confirmed
        max_lookup_tokens=path_length(path_length(limits.lookup_limit)),  # so that a copy survives a late tree
        proposer_limits=tuple((model_id, path_length(limit)) for model_id, limit in limits.proposer_limits),
    )
