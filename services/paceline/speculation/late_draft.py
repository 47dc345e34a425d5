"""A draft that no round waited for. The text grows meanwhile, and the part that still continues it can be verified."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from paceline.types.messages import EMPTY_PROPOSAL, Proposal

# A streamed draft grows while the verifier uses it. Smaller chunks arrive sooner, but each costs three processes time.
STREAM_CHUNK_TOKENS = 2
MAX_STREAMED_TOKENS = 32


class LateDraft(NamedTuple):
    position: int  # the length of the text that it was drafted for
    proposal: Proposal

    def num_matching(self, text: Sequence[int]) -> int:
        """Count its leading tokens that have been committed."""
        tokens = self.proposal.tokens
        committed = text[self.position : self.position + len(tokens)]
        return next((index for index, token in enumerate(committed) if token != tokens[index]), len(committed))

    def is_refuted(self, text: Sequence[int]) -> bool:
        return self.num_matching(text) < min(len(text) - self.position, len(self.proposal.tokens))

    def is_extended_by(self, other: LateDraft) -> bool:
        ours, theirs = self.proposal, other.proposal
        same_source = (self.position, ours.proposer_model_id) == (other.position, theirs.proposer_model_id)
        return same_source and theirs.tokens[: len(ours.tokens)] == ours.tokens

    def remainder(self, text: Sequence[int]) -> Proposal:
        """Return the drafts that continue ``text``."""
        start, proposal = len(text) - self.position, self.proposal
        if start >= len(proposal.tokens) or self.num_matching(text) != start:
            return EMPTY_PROPOSAL
        # Without its distributions, rejection mode ignores it: whether it fits depends on the tokens that were drawn.
        return Proposal(
            proposal.tokens[start:], proposal.drafter, proposal.proposer_model_id, proposal.confidence[start:]
        )
