"""Carries commits to the draft workers that draft ahead, and trees of drafts to the verifiers.

A session that only has lookups, and is not copying from them, gets its commits in batches. A draft worker searches for
only a few such sessions in each step anyway, and a verifier that continues its head's drafts finds most copies itself.
"""

from collections import defaultdict
from collections.abc import Sequence

from paceline.common.types.draft_tree import Commits, Trees
from paceline.common.types.messages import NO_PROPOSER, StepReport, Verdict, VerifyResult
from paceline.router.rounds.sessions.lease import Lease
from paceline.router.rounds.sessions.session import Session
from paceline.router.rounds.shared_state import RoundsState

MAX_HELD_STEPS = 8
SESSIONS_PER_HELD_STEP = 16  # without a head


class Relay:
    def __init__(self, state: RoundsState) -> None:
        self._state = state
        self._last_tree_id = 0  # the trees that are sent together share an id

    def commits(self, results: Sequence[VerifyResult], step: StepReport) -> bool:
        """Pass a step's tokens on unchecked, since drafts cannot change the output. Return whether there were any."""
        sessions = self._state.sessions
        by_worker: dict[str, list[tuple[str, int, int, Sequence[int]]]] = defaultdict(list)
        for result in results:
            fence = result.fence
            session = sessions.get(fence.session_id)
            if session is None or not session.slot.ahead_since_round or not isinstance(result.outcome, Verdict):
                continue
            draft = session.draft
            if not (draft and session.verifier and session.verifier.epoch == fence.lease_epoch):
                continue
            slot, start, tokens = session.slot, fence.base_len, result.outcome.tokens
            if session.round_id > slot.copying_until_round and not result.outcome.tree_id and _is_held(session, step):
                slot.hold_commits(start)
                continue
            if (held_from := slot.release_commits()) and len(session.tokens) == start:
                start, tokens = held_from, (*session.tokens[held_from:], *tokens)
            by_worker[draft.worker].append((fence.session_id, draft.epoch, start, tokens))
        for address, rows in by_worker.items():
            commits = Commits.of(rows, step.ended_us, step.duration_us, step.draft_round_trip_us)
            self._state.actions.commits[address].append(commits)
        return bool(by_worker)

    def trees(self, trees: Trees) -> None:
        """Pass on the trees that were drafted under their sessions' current leases and limits."""
        sessions = map(self._state.sessions.get, trees.session_ids)
        current = [
            (row, session, session.draft)
            for row, session in enumerate(sessions)
            if session is not None
            and session.draft is not None
            and session.draft.epoch == trees.lease_epochs[row]
            and 0 < session.slot.ahead_since_round <= trees.ids[row]
        ]
        if current:
            self._forward(trees, current)
            row, session, _ = current[self._last_tree_id % len(current)]
            session.slot.keep_sample(trees, row)

    def recall(self, session: Session) -> None:
        """Empty the verifier's buffer, because the session's drafter or its limits change."""
        session.slot.withdraw()
        if session.draft is not None and session.slot.has_tree(len(session.tokens)):
            empty = Trees(
                session_ids=[session.session_id],
                lease_epochs=[session.draft.epoch],
                ids=[session.round_id],
                positions=[len(session.tokens)],
                proposers=[NO_PROPOSER],
                max_draft_tokens=[0],
                tokens=[b""],
                confidences=[b""],
                row_costs=[b""],
            )
            self._forward(empty, [(0, session, session.draft)])

    def _forward(self, trees: Trees, rows: Sequence[tuple[int, Session, Lease]]) -> None:
        """Address rows to their sessions' verifiers. Only the epochs and ids change."""
        self._last_tree_id += 1
        tree_id = self._last_tree_id
        by_verifier: dict[str, dict[int, int]] = defaultdict(dict)  # the lease epoch of each row
        for row, session, draft in rows:
            verifier = session.verifier
            if session.draining_lease is not None and self._is_up(session.draining_lease):
                verifier = session.draining_lease  # it keeps the session if the migration fails
            if verifier is None or not verifier.incarnation:
                continue
            by_verifier[verifier.worker][row] = verifier.epoch
            if trees.tokens[row]:
                session.slot.record_paths(trees, row, tree_id, draft)
        for address, epochs in by_verifier.items():
            part = trees if len(epochs) == len(trees.ids) else trees.select(list(epochs))
            part = part._replace(lease_epochs=list(epochs.values()), ids=[tree_id] * len(epochs))
            self._state.actions.trees[address].append(part)

    def _is_up(self, verifier: Lease) -> bool:
        worker = self._state.workers.verifiers.get(verifier.worker)
        return worker is not None and worker.up


def _is_held(session: Session, step: StepReport) -> bool:
    if not session.only_looks_up:
        return False
    if session.max_lookup_drafts:  # all together, so that most steps need no message
        return step.step_id % MAX_HELD_STEPS > 0
    return session.round_id % min(1 + step.sessions // SESSIONS_PER_HELD_STEP, MAX_HELD_STEPS) > 0
