"""The fleets without a draft pool. They are calculated, and ideal: only their GPUs' steps take time."""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from paceline.common.config.verifier import VllmConfig
from paceline.local.draft_ranking import tokens_per_round
from paceline.local.gpu.speedup import TYPICAL_CONTEXT_TOKENS, SpeedupEstimator, head_drafting
from paceline.local.gpu.step_time import GpuModel
from paceline.vllm_adapter.widths import MAX_GRAPH_ROWS

from bench.speculation.pools.fleets import H100, Pair, Point, streams_that_fit
from bench.speculation.replay.engine import with_letters
from bench.speculation.replay.recording import Recording, long_answers

MAX_DRAFT_TOKENS: int = VllmConfig.model_fields["num_speculative_tokens"].default


@dataclass(frozen=True, slots=True)
class IdealEngine:
    target: GpuModel
    drafting: SpeedupEstimator | None
    accepted_lengths: Mapping[int, float]  # by draft length

    @property
    def max_streams(self) -> int:
        drafters = [self.drafting.drafter.size] if self.drafting else []
        return streams_that_fit(self.target, *drafters)

    def serve(self, streams: int) -> Point:
        """With the draft length that is best at this load, which may be 0."""
        speeds = [1 / self.target.step_s(streams, streams * TYPICAL_CONTEXT_TOKENS)]
        for length, num_tokens in self.accepted_lengths.items():
            if self.drafting and streams * (1 + length) <= MAX_GRAPH_ROWS:
                speeds.append(num_tokens / self.drafting.round_s(length, streams, TYPICAL_CONTEXT_TOKENS))
        return Point(streams, max(speeds), self.target.ranks, self.target.ranks * H100.dollars_per_hour)


def plain(pair: Pair) -> IdealEngine:
    return IdealEngine(pair.target, None, {})


def with_draft_model(pair: Pair, recording: Recording) -> IdealEngine:
    """The draft model is divided among the target's GPUs, and its drafts are the recorded ones."""
    text = with_letters(long_answers(recording, 1))
    num_tokens = len(text.exchanges[0].output) - 1
    lengths = {length: num_tokens / text.count_rounds(0, length).rounds for length in range(1, MAX_DRAFT_TOKENS + 1)}
    drafting = SpeedupEstimator(pair.target, replace(pair.target, size=pair.draft), lengths[1] - 1, MAX_DRAFT_TOKENS)
    return IdealEngine(pair.target, drafting, lengths)


def with_head(pair: Pair) -> IdealEngine:
    drafting = head_drafting(pair.target, pair.head_method)
    lengths = {length: tokens_per_round(drafting.acceptance, length) for length in range(1, drafting.max_tokens + 1)}
    return IdealEngine(pair.target, drafting, lengths)
