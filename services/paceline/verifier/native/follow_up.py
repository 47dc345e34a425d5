"""A decode step that is planned while its predecessor runs, so that the engine need not wait for the event loop.

The engine's thread fills in the sampled tokens and the buffered drafts that follow them, and starts it at once.
Committing, detokenising and sending then overlap with it. Stop strings and cancellations are found too late for that,
so the row of such a session is discarded.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from paceline.engine.interface import Slice, StepPlan, StepResult
from paceline.sampling.acceptance import agree
from paceline.sampling.sampler import NO_TOKEN
from paceline.speculation.draft_buffer import DraftBuffer


class Continuation(NamedTuple):
    """How one session goes on. Counts start at the first token that the running step samples."""

    stop_tokens: frozenset[int]
    num_remaining: int  # tokens of its output
    num_reserved: int  # KV positions
    text: Sequence[int]  # unchanged while the step runs
    buffer: DraftBuffer | None


class FollowUp(NamedTuple):
    running: StepPlan
    continuations: Sequence[Continuation | None]  # by slice
    max_rows: int  # beyond these, the scheduler must choose among the drafts

    def plan(self, result: StepResult) -> StepPlan | None:
        """Return the next step, given the result of the running one. It may be called from any thread."""
        if any(result.errors):
            return None
        slices = []
        for old, samples, continuation in zip(self.running.slices, result.samples, self.continuations, strict=True):
            if continuation is None:
                continue
            stop_tokens, num_remaining, num_reserved, text, buffer = continuation
            new = samples if old.samples == 1 else agree(old.tokens[1 - old.samples :], samples).tokens
            count = len(new)
            if count >= num_remaining or new[-1] == NO_TOKEN or not stop_tokens.isdisjoint(new):
                continue
            tokens = new[-1:]
            if buffer is not None and buffer.may_continue(len(text)):
                tokens += buffer.reserve(text, new).drafts[: num_remaining - count - 1]
            if count - 1 + len(tokens) > num_reserved:
                return None
            start, options = old.end - old.samples + count, (old.sampling, old.prompt_len, old.choice)
            slices.append(Slice(old.session_id, start, tokens, len(tokens), *options, (), old.logprobs))
        plan = StepPlan(self.running.step_id + 1, tuple(slices))
        return plan if 0 < plan.rows <= self.max_rows else None
