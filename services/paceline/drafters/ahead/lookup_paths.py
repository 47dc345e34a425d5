"""Adds the lookups' best guess to each tree, without searching for every session in every step.

A search costs more than growing a tree, and mostly finds nothing that beats the model. So a path is reused while
the text follows it, and only sessions that are copying search at once when it runs out. The others take turns.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from heapq import nsmallest

from paceline.drafters.interface import AheadRequest, DraftRequest, DraftSession, Guess, TreeRow
from paceline.types.draft_tree import MAX_PATH_TOKENS, TOKEN_BYTES, Paths
from paceline.types.messages import Proposer

TURNS_PER_MESSAGE = 2
MIN_COPIED_TOKENS = 6  # a session whose text has followed this much of its paths is copying
EDIT_TOKENS = 16  # and it counts as copying for this many more
OPENING_TOKENS = 4  # for which a new session counts as copying


@dataclass(slots=True)
class _Session:
    text: list[int]
    copying_until: int = 0  # a length of the text
    searched_at: int = 0  # the number of a message
    num_copied: int = 0  # on earlier paths, since the text last left one
    position: int = 0  # where its path begins
    tokens: list[int] = field(default_factory=list)
    paths: Paths | None = None
    limits: DraftRequest | None = None  # under which it was found


class LookupPaths:
    """``look_up`` returns the best guess for each request, by session id."""

    def __init__(self, look_up: Callable[[Sequence[DraftRequest]], Mapping[str, Guess]]) -> None:
        self._look_up = look_up
        self._sessions: dict[str, _Session] = {}
        self._num_messages = 0

    def open(self, session: DraftSession) -> None:
        self._sessions[session.session_id] = _Session(session.tokens)

    def close(self, session_id: str) -> None:
        self._sessions.pop(session_id, None)

    def add_to(self, rows: Sequence[TreeRow]) -> list[TreeRow]:
        self._num_messages += 1
        sessions = [self._sessions.get(row[0].limits.session_id) for row in rows]
        searching = []
        waiting = []
        for index, session in enumerate(sessions):
            if session is None:
                continue
            request, position = rows[index][:2]
            if not session.searched_at:  # predictions and earlier completions match from the start
                session.copying_until = position + OPENING_TOKENS
            is_running_out = session.paths is None or _follow(session, request, position)
            if is_running_out and position < session.copying_until:
                searching.append(index)
            else:
                waiting.append((session.searched_at, index))
        searching += [index for _, index in nsmallest(TURNS_PER_MESSAGE, waiting)]
        self._search([rows[index][:2] for index in searching])
        extended = []
        for row, session in zip(rows, sessions, strict=True):
            if session is None or (paths := session.paths) is None:
                extended.append(row)
                continue
            request, position, _, _, model_tokens, _, row_costs = row
            if model_tokens:
                extended.append(row)
            start = 1 + position - session.position  # after the separator and the tokens committed since
            tokens = paths.tokens[:TOKEN_BYTES] + paths.tokens[TOKEN_BYTES * start :]
            confidences = paths.confidences[:1] + paths.confidences[start:]
            proposer = Proposer(paths.drafter, paths.proposer_model_id)
            extended.append((request, position, proposer, paths.max_draft_tokens, tokens, confidences, row_costs))
        return extended

    def _search(self, wanted: Sequence[tuple[AheadRequest, int]]) -> None:
        guesses = self._look_up([_for_two_rounds(request.limits, position) for request, position in wanted])
        for request, position in wanted:
            limits = request.limits
            session = self._sessions[limits.session_id]
            proposal = guesses[limits.session_id].proposal
            guardrail = dict(limits.proposer_limits).get(proposal.proposer_model_id, MAX_PATH_TOKENS)
            session.num_copied = session.num_copied + position - session.position if session.paths else 0
            session.searched_at = self._num_messages
            session.position = position
            session.tokens = list(proposal.tokens)
            session.paths = Paths.of(proposal, min(limits.lookup_limit, guardrail)) if proposal.tokens else None
            session.limits = limits


def _follow(session: _Session, request: AheadRequest, position: int) -> bool:
    """Drop a path that is no longer valid. Return whether a search could find a much longer one."""
    depth = min(position - session.position, len(session.tokens))
    is_followed = session.text[session.position : session.position + depth] == session.tokens[:depth]
    if is_followed and session.num_copied + depth >= MIN_COPIED_TOKENS:
        session.copying_until = position + EDIT_TOKENS
    if not is_followed or depth == len(session.tokens) or session.limits is not request.limits:
        session.paths = None
        return True
    return 4 * depth > len(session.tokens)


def _for_two_rounds(limits: DraftRequest, base_len: int) -> DraftRequest:
    """The round in flight uses up the start of a path before the tree arrives."""
    length = min(2 * limits.lookup_limit + 1, MAX_PATH_TOKENS)
    by_proposer = tuple((model_id, 2 * limit + 1 if limit else 0) for model_id, limit in limits.proposer_limits)
    return replace(limits, base_len=base_len, max_lookup_tokens=length, proposer_limits=by_proposer)
