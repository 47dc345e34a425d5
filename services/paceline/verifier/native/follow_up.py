"""A decode step that is planned while its predecessor runs, so that the engine need not wait for the event loop.

The engine's thread fills in the sampled tokens and starts it at once. Committing, detokenising and sending then overlap
with it. Stop strings and cancellations are found too late for that, so the row of such a session is discarded.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import NamedTuple

from paceline.engine.interface import Slice, StepPlan, StepResult
from paceline.sampling.sampler import NO_TOKEN


class FollowUp(NamedTuple):
    running: StepPlan
    stop_tokens: Sequence[Container[int] | None]  # by slice; None if its session does not continue
    before_drafts: Mapping[int, int | None]  # by slice, the sample after which its late drafts fit and need planning

    def plan(self, result: StepResult) -> StepPlan | None:
        """Return the next step, given the result of the running one. It may be called from any thread."""
        if any(result.errors) or any(result.samples[index][0] == token for index, token in self.before_drafts.items()):
            return None
        slices = tuple(
            Slice(old.session_id, old.end, samples, 1, old.sampling, old.prompt_len, old.choice, (), old.logprobs)
            for old, samples, stop_tokens in zip(self.running.slices, result.samples, self.stop_tokens, strict=True)
            if stop_tokens is not None and samples[0] not in stop_tokens and samples[0] != NO_TOKEN
        )
        return StepPlan(self.running.step_id + 1, slices) if slices else None
