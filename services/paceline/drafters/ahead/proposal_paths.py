"""Serves standing requests for a drafter that only proposes: each of its proposals becomes a tree with one path."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

from paceline.common.runtime.threads.failure_isolation import isolate_failures
from paceline.common.types.draft_tree import MAX_PATH_TOKENS
from paceline.common.types.messages import Proposal
from paceline.drafters.ahead.lookup_paths import LookupPaths, path_length
from paceline.drafters.interface import AheadRequest, AheadResult, DraftedTrees, Drafter, DraftRequest, DraftSession
from paceline.speculation.acceptance import AcceptanceTable, SessionAcceptance

_POSITION_PRIORS = (0.6, 0.6, 0.65, 0.7, 0.75, 0.8, 0.85, 0.9)  # of acceptance; the last covers later positions
_POSITION_BUCKETS = bytes(min(position, len(_POSITION_PRIORS) - 1) for position in range(MAX_PATH_TOKENS))


class _Session(NamedTuple):
    session: DraftSession
    acceptance: SessionAcceptance  # by position, for proposals without confidences


class ProposalPaths:
    """An AheadDrafter. Sessions must be opened and closed both here and in ``drafter``."""

    drafts_ahead = True
    ahead_pending = False  # only commits and requests bring work

    def __init__(self, drafter: Drafter) -> None:
        self._drafter = drafter
        self._paths = LookupPaths(self._search)
        self._by_position = AcceptanceTable(_POSITION_PRIORS)
        self._sessions: dict[str, _Session] = {}

    def open(self, session: DraftSession) -> None:
        self._sessions[session.session_id] = _Session(session, self._by_position.new_session())
        self._paths.open(session)

    def close(self, session_id: str) -> None:
        self._sessions.pop(session_id, None)
        self._paths.close(session_id)

    def draft_ahead(
        self, requests: Sequence[AheadRequest], clock: Callable[[], float], interrupted: Callable[[], bool]
    ) -> AheadResult:
        """If the drafter raises, so does this, and the sessions that caused it get no more paths."""
        started_s = clock()
        rows = self._paths.new_trees(requests)
        num_nodes = sum(len(row.confidences) - 1 for row in rows)
        return AheadResult(DraftedTrees(rows), num_nodes, needed_s=clock() - started_s)

    def _search(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        proposals: list[Proposal] = []
        error = None
        for batch, result in isolate_failures(self._drafter.propose, list(map(self._for_whole_path, requests))):
            if isinstance(result, Exception):
                self.close(batch[0].session_id)
                error = result
            else:
                proposals += map(self._with_confidences, batch, result)
        if error is not None:
            raise error
        return proposals

    def _for_whole_path(self, request: DraftRequest) -> DraftRequest:
        session = self._sessions[request.session_id].session
        num_remaining = session.prompt_len + session.sampling.max_tokens - request.base_len
        max_tokens = min(path_length(request.max_tokens), num_remaining - 1)
        return replace(request, max_tokens=max(1, max_tokens))

    def _with_confidences(self, request: DraftRequest, proposal: Proposal) -> Proposal:
        assert len(proposal.tokens) <= request.lookup_limit, (proposal, request)
        if proposal.confidence or not proposal.tokens:
            return proposal
        session, acceptance = self._sessions[request.session_id]
        acceptance.begin_round(session.tokens, request.base_len)
        buckets = _POSITION_BUCKETS[: len(proposal.tokens)]
        return replace(proposal, confidence=acceptance.add_all(proposal.tokens, buckets))
