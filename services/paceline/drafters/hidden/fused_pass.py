"""Drafts with a block drafter's layers, heads and sampler in one backend call.

The pass reads few weights, so running its heads and sampler as torch operations would double its time.
"""

from collections.abc import Sequence

from paceline.drafters.hidden.draft_sampler import DraftInProgress
from paceline.engine.backends.interface import BlockModel, BlockWeights
from paceline.engine.interface import DraftSequence

MAX_BLOCKS = 64  # per pass


class FusedPass:
    """Produces the same drafts as ``DraftSampler``."""

    def __init__(self, model: BlockModel, weights: BlockWeights) -> None:
        self._model = model
        self._masks = [weights.mask_token_id] * (weights.block_size - 1)
        self._num_steps = weights.draft_tokens
        self._has_confidence = weights.confidence is not None

    def draft(self, runs: Sequence[DraftInProgress]) -> list[tuple[float, ...]]:
        """Fill the runs' drafts, and return their confidences. Raises FloatingPointError on non-finite logits."""
        tokens, estimates = self._model.draft(map(self._block, runs))
        confidences = []
        for index, run in enumerate(runs):
            column = slice(index, self._num_steps * len(runs), len(runs))
            for token in tokens[column]:
                if token < 0:
                    raise FloatingPointError("the logits are not finite")
                if run.needs_token:
                    run.add_token(token)
            confidences.append(tuple(estimates[column]) if self._has_confidence else ())
        return confidences

    def _block(self, run: DraftInProgress) -> DraftSequence:
        session, tokens = run.session, [run.previous, *self._masks]
        return DraftSequence(
            session.session_id, session.sampling, session.prompt_len, session.choice, run.base_len - 1, tokens
        )
