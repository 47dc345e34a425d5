"""Follows each tree of drafts from its draft worker to the record of the round that used it."""

from collections import Counter
from typing import NamedTuple

from paceline.common.types.draft_tree import Paths, Trees
from paceline.common.types.facts import RoundFact
from paceline.common.types.messages import Proposal, Verdict

from tests.support.packed_drafts import path_after


class Verified(NamedTuple):
    verdict: Verdict
    proposal: Proposal
    verifier_incarnation: str
    paths: Paths | None


class Provenance:
    """What the workers really did. Messages are identified by ``id()``, and kept so that it stays unique."""

    def __init__(self, occurred: Counter[str]) -> None:
        self._occurred = occurred
        self._grown: dict[int, tuple[bytes, str]] = {}  # packed paths, with the draft worker's incarnation
        self._verified: dict[int, Verified] = {}

    def mark(self, trees: Trees, incarnation: str) -> Trees:
        """Return the trees with copies of their paths, by which they are recognised later."""
        copies = [bytes(bytearray(tokens)) for tokens in trees.tokens]
        self._grown.update((id(tokens), (tokens, incarnation)) for tokens in copies)
        return trees._replace(tokens=copies)

    def add_verdict(self, verified: Verified) -> None:
        self._verified[id(verified.verdict)] = verified

    def proposal_of(self, verdict: Verdict) -> Proposal:
        return self._verified[id(verdict)].proposal

    def count_use(self, paths: Paths, committed: tuple[int, ...]) -> None:
        """Count a round with accepted drafts. ``committed`` is the text between the tree's position and the round."""
        if paths.drafter != "model":
            self._occurred.update(accepted_from_lookup_in_tree=1)
        else:
            trunk = path_after(paths, ()).tokens
            self._occurred.update(accepted_from_model_tree=1, accepted_from_branch=trunk[: len(committed)] != committed)

    def check_workers(self, fact: RoundFact) -> None:
        if fact.committed is None:
            return
        verified = self._verified[id(fact.committed.verdict)]
        assert fact.pairing.verifier_incarnation == verified.verifier_incarnation, fact
        if verified.paths:
            assert fact.pairing.draft_incarnation == self._grown[id(verified.paths.tokens)][1], fact
