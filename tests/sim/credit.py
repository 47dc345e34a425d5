"""A verifier core that checks its use of credit against the tasks it received, and records whose drafts it verified."""

from typing import Any

from paceline.common.types.draft_tree import DraftTree, Trees
from paceline.common.types.messages import EMPTY_PROPOSAL, Proposal, Verdict, VerifyResult, VerifyTask
from paceline.verifier.native.verifier import NativeVerifier

from tests.sim.provenance import Verified
from tests.sim.world import World
from tests.support.packed_drafts import path_after
from tests.support.tree_updates import updates_of


class CheckedVerifier(NativeVerifier):
    def __init__(self, world: World, max_credit: int, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._world, self._max_credit = world, max_credit
        self._granted: dict[tuple[str, int], range] = {}  # round ids, by session and lease epoch
        self._trees: dict[tuple[str, int], DraftTree] = {}  # by session and id
        self._proposals: dict[tuple[str, int], Proposal] = {}  # by session and round

    def receive_trees(self, router_id: str, trees: Trees, now: float) -> list[VerifyResult]:
        self._trees.update(((update.session_id, update.id), update.tree) for update in updates_of(trees))
        return super().receive_trees(router_id, trees, now)

    def submit(self, router_id: str, task: VerifyTask, now: float) -> VerifyResult | None:
        assert task.credit <= self._max_credit, task
        assert self._max_credit > 1 or not task.is_update, f"{task} renews credit that was never granted"
        fence = task.fence
        lease, end = (fence.session_id, fence.lease_epoch), fence.round_id + task.credit
        granted = self._granted.get(lease, range(0))
        if task.is_update and fence.round_id >= granted.start:
            self._world.occurred.update(renewal=end > granted.stop, recall=end < granted.stop)
            self._granted[lease] = range(granted.start, end)
        elif fence.round_id > granted.start:
            self._granted[lease] = range(fence.round_id, end)
        if not task.is_update:
            self._proposals[fence.session_id, fence.round_id] = task.proposal
        return super().submit(router_id, task, now)

    def check_credit(self, result: VerifyResult) -> None:
        """Check that a session decodes on after a step exactly if it has credit left."""
        fence = result.fence
        if isinstance(result.outcome, Verdict) and result.outcome.finish is None:
            granted = self._granted[fence.session_id, fence.lease_epoch]
            next_round = fence.round_id + 1
            assert result.continues == (next_round in granted), f"{result} with credit for {granted}"
            self._world.occurred.update(
                round_on_credit=result.continues,
                spent_credit=len(granted) == self._max_credit > 1 and fence.round_id == granted[-1],
                verifier_without_credit=self._max_credit == 1,
            )

    def record(self, result: VerifyResult) -> None:
        """Find a step's drafts in the messages that the verifier received."""
        fence, verdict = result.fence, result.outcome
        if not isinstance(verdict, Verdict):
            return
        proposal = self._proposals.pop((fence.session_id, fence.round_id), EMPTY_PROPOSAL)
        paths = None
        if verdict.tree_id:
            tree = self._trees[fence.session_id, verdict.tree_id]
            paths = next(each for each in tree.proposers if (each.drafter, each.proposer_model_id) == verdict.proposer)
            committed = self.tokens(fence.session_id)[tree.position : fence.base_len]
            proposal = path_after(paths, committed)
            if verdict.accepted:
                self._world.provenance.count_use(paths, committed)
        self._world.provenance.add_verdict(Verified(verdict, proposal, self.incarnation, paths))
