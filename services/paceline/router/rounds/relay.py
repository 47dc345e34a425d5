"""Carries commits to the draft workers that draft ahead, and trees of drafts to the verifiers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from paceline.router.rounds.lease import Lease
from paceline.router.rounds.session import Session
from paceline.router.rounds.state import RoundsState
from paceline.types.draft_tree import Commit, Commits, DraftTree, TreeUpdate
from paceline.types.messages import StepReport, Verdict, VerifyResult


class Relay:
    def __init__(self, state: RoundsState) -> None:
        self._state = state

    def commits(self, results: Sequence[VerifyResult], step: StepReport) -> bool:
        """Pass a step's tokens on unchecked, since drafts cannot change the output. Return whether there were any."""
        by_worker: dict[str, list[Commit]] = defaultdict(list)
        for result in results:
            fence = result.fence
            session = self._state.sessions.get(fence.session_id)
            if session is None or not session.slot.ahead_since_round or not isinstance(result.outcome, Verdict):
                continue
            if session.draft and session.verifier and session.verifier.epoch == fence.lease_epoch:
                commit = Commit(fence.session_id, session.draft.epoch, fence.base_len, result.outcome.tokens)
                by_worker[session.draft.worker].append(commit)
        for address, sessions in by_worker.items():
            commits = Commits(sessions, step.ended_us, step.duration_us, step.draft_round_trip_us)
            self._state.actions.commits[address].append(commits)
        return bool(by_worker)

    def trees(self, updates: Sequence[TreeUpdate]) -> None:
        """Pass on the trees that were drafted under their sessions' current leases and limits."""
        for update in updates:
            session = self._state.sessions.get(update.session_id)
            if session is None or session.draft is None or session.draft.epoch != update.lease_epoch:
                continue
            if 0 < session.slot.ahead_since_round <= update.id:
                self.send(session, session.draft, update.tree, update.echo_us)

    def send(self, session: Session, draft: Lease, tree: DraftTree, echo_us: int = 0) -> None:
        verifier = session.verifier
        if session.draining_lease is not None and self._is_up(session.draining_lease):
            verifier = session.draining_lease  # it keeps the session if the migration fails
        if verifier is None or not verifier.incarnation or not session.model.has_draft_buffers:
            return
        tree_id = session.slot.keep_tree(tree, draft, len(session.tokens))
        if tree_id is not None:
            update = TreeUpdate(session.session_id, verifier.epoch, tree_id, tree, echo_us)
            self._state.actions.trees[verifier.worker].append(update)

    def recall(self, session: Session) -> None:
        """Empty the verifier's buffer, because the session's drafter or its limits change."""
        session.slot.withdraw()
        if session.draft is not None and session.slot.has_tree(len(session.tokens)):
            self.send(session, session.draft, DraftTree(len(session.tokens)))

    def _is_up(self, verifier: Lease) -> bool:
        worker = self._state.workers.verifiers.get(verifier.worker)
        return worker is not None and worker.up
