"""What vLLM has computed for a request, until its rounds have taken it. This module does not import vLLM.

A step may have been launched before its round's drafts were known, or may have accepted filler tokens. Its tokens are
the target's own in any case, so a round's drafts are judged by comparing them. Any tokens left serve the next round.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from paceline.engine.interface import Scores
from paceline.engine.round_engine import NO_SCORES, Round, RoundResult, StepFeatures
from paceline.speculation.draft_buffer import Chain


@dataclass(slots=True)
class RequestOutput:
    """One step's output. A prefill chunk has no tokens."""

    tokens: Sequence[int]
    num_rows: int  # without drafts and fillers
    width: int  # rows of drafts and fillers
    num_head_drafts: int = 0  # if these rows began with drafts of vLLM's own speculator
    num_cached_tokens: int | None = None
    scores: Scores = NO_SCORES
    features: StepFeatures | None = None
    chain: Chain | None = None  # what the device chose, if the step was launched before its round

    def take(self, index: int, item: Round, row_bytes: Mapping[str, int]) -> RoundResult:
        """Remove and return the part that answers a round."""
        tokens, scores, features = self.tokens, self.scores, self.features
        chain = self.chain if item.on_credit else None
        num_head_drafts = self.num_head_drafts and min(self.num_head_drafts, item.max_head_drafts)
        if num_head_drafts:
            num_drafts, count = num_head_drafts, min(len(tokens), num_head_drafts + 1)
        elif self.width:
            num_drafts, count = _judge((chain or item).drafts[: self.width], tokens)
        else:
            num_drafts, count = 0, 1
        result = RoundResult(
            index,
            self.num_rows + num_drafts,
            num_drafts,
            tokens[:count],
            self.num_cached_tokens,
            scores if count >= len(tokens) else Scores(scores.prompt, scores.samples[:count]),
            None,
            features,
            num_head_drafts > 0,
            chain,
        )
        self.tokens = tokens[count:]
        if self.tokens:
            self.width, self.num_head_drafts = len(self.tokens) - 1, 0
            self.chain = None
            self.scores = Scores(samples=scores.samples[count:])
            if features is not None:
                rows = {name: data[count * row_bytes[name] :] for name, data in features.rows.items()}
                self.features = StepFeatures(features.start + count, rows)
        return result


def _judge(drafts: Sequence[int], tokens: Sequence[int]) -> tuple[int, int]:
    """Return how many drafts count as verified, and how many tokens the round commits."""
    for position, (draft, token) in enumerate(zip(drafts, tokens, strict=False)):
        if draft != token:
            return len(drafts), position + 1
    num_accepted = max(0, min(len(drafts), len(tokens) - 1))
    return num_accepted, num_accepted + 1
