"""The running batch, which goes from one decode step to the next without the scheduler or the event loop.

When a step ends, the engine's thread appends the buffered drafts to each session's last sample, and starts the
follow-up step at once. Committing, detokenising and sending then overlap with it. Stop strings and cancellations are
found too late for that, so the row of such a session is discarded.
"""

from collections.abc import Sequence

from paceline.engine.interface import Slice, StepPlan, StepResult
from paceline.engine.sampling.sampler import NO_TOKEN
from paceline.speculation.draft_buffer import NO_CHAIN, Chain
from paceline.speculation.draft_scheduler import select_packed
from paceline.verifier.sessions import VerifierSession


class FollowUp:
    """Plans the step after ``running``.

    ``plan`` only reads the sessions, whose tokens do not change before ``running`` is completed. It may miss a tree, a
    change of credit or a release that arrives meanwhile, which then applies a step later.

    Args:
        sessions: The session of each slice, or None if its row is discarded.
        token_budget: None if only the scheduler may add drafts.
    """

    __slots__ = ("_running", "_sessions", "_token_budget", "chains")

    def __init__(self, running: StepPlan, sessions: Sequence[VerifierSession | None], token_budget: int | None) -> None:
        self._running = running
        self._sessions = sessions
        self._token_budget = token_budget
        self.chains: dict[VerifierSession, Chain] = {}  # of the planned step, in the order of its slices

    def plan(self, result: StepResult) -> StepPlan | None:  # noqa: C901, PLR0911  # the engine is idle while this runs
        """Return the next step, or None if it needs the scheduler. It may be called from any thread."""
        if any(result.errors):
            return None
        has_spare_rows = len(self._sessions) != self._token_budget
        chains = {}
        rows = []
        for session, piece, samples in zip(self._sessions, self._running.slices, result.samples, strict=True):
            if not piece.samples:  # its prefill continues
                return None
            pending = session.round if session is not None and session.is_open else None
            if session is None or pending is None or pending.fence.round_id >= pending.credit.last_round:
                continue
            if session.logits_processor is not None:
                return None

            count = 1
            while count < piece.samples and samples[count - 1] == piece.tokens[count - piece.samples]:
                count += 1
            sampled = samples[:count]
            num_remaining = session.output.remaining - count
            if num_remaining <= 0 or sampled[-1] == NO_TOKEN or not session.output.stop_tokens.isdisjoint(sampled):
                continue

            text = session.ledger.tokens
            chain = session.buffer.chain(text, sampled, num_remaining - 1) if has_spare_rows else NO_CHAIN
            start = len(text) + count - 1
            if start + len(chain.drafts) >= session.num_reserved_tokens:
                return None
            if chain.drafts and (self._token_budget is None or piece.sampling.relaxed_acceptance is not None):
                return None
            chains[session] = chain
            rows.append((piece, start, sampled[-1:] + chain.drafts))
        if not rows:
            return None

        num_spare_rows = 0 if self._token_budget is None else self._token_budget - len(rows)
        lengths = select_packed([chain.confidences for chain in chains.values()], num_spare_rows)
        slices = [
            Slice(
                piece.session_id,
                start,
                tokens[: num_drafts + 1],
                num_drafts + 1,
                piece.sampling,
                piece.prompt_len,
                piece.choice,
                (),
                piece.logprobs,
            )
            for (piece, start, tokens), num_drafts in zip(rows, lengths, strict=True)
        ]
        self.chains = chains
        return StepPlan(self._running.step_id + 1, tuple(slices), verifies=True)
