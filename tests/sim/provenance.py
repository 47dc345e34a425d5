"""Follows each tree of drafts from its draft worker to the record of the round that used it."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from paceline.speculation.draft_buffer import Chain
from paceline.types.draft_tree import DraftTree
from paceline.types.facts import RoundFact
from paceline.types.messages import Proposal, Verdict


class Verified(NamedTuple):
    verdict: Verdict
    proposal: Proposal
    verifier_incarnation: str
    tree: DraftTree | None


class Provenance:
    """What the workers really did. Messages are identified by ``id()``, and kept so that it stays unique."""

    def __init__(self, occurred: Counter[str]) -> None:
        self._occurred = occurred
        self._grown: dict[int, tuple[DraftTree, str]] = {}  # with the draft worker's incarnation
        self._verified: dict[int, Verified] = {}

    def add_tree(self, tree: DraftTree, incarnation: str) -> None:
        self._grown[id(tree)] = tree, incarnation

    def add_verdict(self, verified: Verified) -> None:
        self._verified[id(verified.verdict)] = verified

    def proposal_of(self, verdict: Verdict) -> Proposal:
        return self._verified[id(verdict)].proposal

    def count_use(self, tree: DraftTree, chain: Chain, committed: tuple[int, ...]) -> None:
        """Count a round with accepted drafts. ``committed`` is the text between the tree's position and the round."""
        if id(tree) not in self._grown:
            self._occurred.update(accepted_from_reply=1)
        elif chain.path.drafter != "model":
            self._occurred.update(accepted_from_lookup_in_tree=1)
        else:
            trunk = tree.proposers[chain.proposer].after(()).tokens
            self._occurred.update(accepted_from_model_tree=1, accepted_from_branch=trunk[: len(committed)] != committed)

    def check_workers(self, fact: RoundFact) -> None:
        if fact.committed is None:
            return
        verified = self._verified[id(fact.committed.verdict)]
        assert fact.pairing.verifier_incarnation == verified.verifier_incarnation, fact
        if id(verified.tree) in self._grown:
            assert fact.pairing.draft_incarnation == self._grown[id(verified.tree)][1], fact
