"""Decides whether a draft model's prefill of a session is worth its time. It reads no clock: times are arguments.

    prefill if   uncached tokens × prefill time per token  <  expected remaining tokens × time saved per token

The saving follows from the model's acceptance, its step time and the verifier's load. A deferred session is
reconsidered in every round, so it catches up when the load falls.

Acceptance differs far more between answers than within one. It is therefore averaged over sessions, not over tokens,
or one long answer in an unfamiliar language would deny drafts to the next ones.

A model that never runs cannot show that it has become useful, nor cache a prompt that many requests share. A small
share of the time of deferred sessions is therefore saved up for trials.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from paceline.common.types.messages import VerifierLoad
from paceline.common.types.moving_average import Ema
from paceline.speculation.cost import MAX_SLOWDOWN
from paceline.speculation.requests import DraftRequest, SessionText

PRIOR_ACCEPTANCE = 0.7
PRIOR_WEIGHT = 16.0  # draft tokens, after which a session's own acceptance counts as much as that of earlier ones
SESSION_WEIGHT = 0.25  # of a finished session in the average
PRIOR_OUTPUT_TOKENS = 128.0
OUTPUT_DECAY = 1 - 1 / 16  # per finished session
SAFETY_MARGIN = 1.25  # factor on the cost, which is certain while the saving is not
TRIAL_SHARE = 0.01
TRIAL_ACCEPTANCE = 0.85  # a trial is pointless if drafts would save nothing even at this rate
TRIAL_LOSS_TOKENS = 2.0  # what a failed trial costs besides its prefill


class OutputLengths:
    """Estimates how often outputs end by themselves. One that reaches ``max_tokens`` adds tokens but no end."""

    def __init__(self) -> None:
        self._num_tokens, self._num_ends = PRIOR_OUTPUT_TOKENS, 1.0

    def observe(self, session: SessionText) -> None:
        output_len, sampling = len(session.tokens) - session.prompt_len, session.sampling
        if output_len and not sampling.ignore_eos:
            self._num_tokens = OUTPUT_DECAY * self._num_tokens + output_len
            self._num_ends = max(1.0, OUTPUT_DECAY * self._num_ends + (output_len < sampling.max_tokens))

    def expected_remaining(self, session: SessionText, base_len: int) -> float:
        output_len = base_len - session.prompt_len
        limit = session.sampling.max_tokens - output_len
        if session.sampling.ignore_eos:
            return limit
        mean = max(self._num_tokens / self._num_ends, output_len)  # an unusually long output tends to go on
        return -mean * math.expm1(-limit / mean)


@dataclass(slots=True)
class _Session:
    session: SessionText
    base_len: int  # of its last round
    drafts: Sequence[int] = ()  # of that round
    plain_token_s: float = 0.0
    admitted: bool = False
    on_trial: bool = False
    weight: float = SESSION_WEIGHT
    num_accepted: int = 0
    num_scored: int = 0


class PrefillPolicy:
    """Admits sessions to one draft model.

    Args:
        step_s: maps the rows of one of the model's steps to its duration.
        chunk_tokens: the rows of a full prefill step.
    """

    def __init__(self, step_s: Callable[[int], float], chunk_tokens: int) -> None:
        self._step_s = step_s
        self._chunk_tokens = chunk_tokens
        self._prefill_token_s = Ema(0.3)
        self._mean_acceptance = PRIOR_ACCEPTANCE
        self._outputs = OutputLengths()
        self._trial_credit_s = 0.0
        self._plain_token_s = 0.0  # the latest; stands in for sessions that request no drafts
        self._sessions: dict[str, _Session] = {}

    def open(self, session: SessionText) -> None:
        self._sessions[session.session_id] = _Session(session, len(session.tokens), (), self._plain_token_s)

    def close(self, session_id: str) -> None:
        if (state := self._sessions.pop(session_id, None)) is not None:
            self._advance(state, len(state.session.tokens))
            self._outputs.observe(state.session)
            self._mean_acceptance += state.weight * (self._acceptance(state) - self._mean_acceptance)

    def begin_round(self, request: DraftRequest) -> None:
        state = self._sessions[request.session_id]
        state.plain_token_s = request.load.plain_token_s if request.load is not None else 0.0
        self._plain_token_s = state.plain_token_s
        self._advance(state, request.base_len)

    def record_drafts(self, session_id: str, drafts: Sequence[int]) -> None:
        """Record a round's draft in the target's tokens, including those that are not sent."""
        self._sessions[session_id].drafts = drafts

    def observe_prefill(self, num_tokens: int, duration_s: float) -> None:
        if 4 * num_tokens >= self._chunk_tokens:  # a shorter step mostly measures reading the weights
            limit_s = MAX_SLOWDOWN * self.prefill_s(1) or math.inf
            self._prefill_token_s.add(min(duration_s / num_tokens, limit_s))

    def prefill_s(self, num_tokens: int) -> float:
        return num_tokens * self._prefill_token_s.get(self._step_s(self._chunk_tokens) / self._chunk_tokens)

    def admits(self, request: DraftRequest, num_pending: int, *, far_behind: bool) -> bool:
        """Whether the model should compute a session's pending tokens and draft for it.

        Without a load, as for a fixed K, it always should.
        """
        state, load = self._sessions[request.session_id], request.load
        if load is None or not load.plain_token_us or (state.admitted and not far_behind):
            state.on_trial = False
            return True
        if far_behind and load.shares_processor and not load.prefill_wait_us:
            return False
        cost_s = self.prefill_s(num_pending) if load.shares_processor else 0.0
        remaining = self._outputs.expected_remaining(state.session, request.base_len) - 1  # the last needs no draft
        saving_s = self._saving_s(request, load, self._acceptance(state))
        state.admitted = state.on_trial or remaining * saving_s > SAFETY_MARGIN * cost_s
        can_afford_trial = self._trial_credit_s > cost_s + TRIAL_LOSS_TOKENS * load.plain_token_s * load.batch_size
        if not state.admitted and can_afford_trial and remaining >= request.base_len - state.session.prompt_len:
            state.admitted = state.on_trial = self._saving_s(request, load, TRIAL_ACCEPTANCE) > 0
            if state.on_trial:
                self._trial_credit_s = 0.0
                state.weight = 1.0  # the average is out of date
        return state.admitted

    def _acceptance(self, state: _Session) -> float:
        return (state.num_accepted + PRIOR_WEIGHT * self._mean_acceptance) / (state.num_scored + PRIOR_WEIGHT)

    def _saving_s(self, request: DraftRequest, load: VerifierLoad, acceptance: float) -> float:
        """Return the time that the best draft length saves per committed token, if the whole batch drafts alike."""
        batch_size = max(1, load.batch_size)
        draft_token_s = self._step_s(batch_size) / batch_size
        best_s = round_s = load.plain_token_s
        num_tokens = 1.0
        for position in range(request.max_tokens):
            # A model with its own processor can afford to draft for the few tokens that are worth a costly row.
            round_s += draft_token_s + (request.prices.row_s(position) if load.shares_processor else 0.0)
            num_tokens += acceptance ** (position + 1)
            best_s = min(best_s, round_s / num_tokens)
        return load.plain_token_s - best_s

    def _advance(self, state: _Session, base_len: int) -> None:
        """Account for the tokens that were committed since the session's last round."""
        if not state.admitted:
            self._trial_credit_s += TRIAL_SHARE * (base_len - state.base_len) * state.plain_token_s
        for draft, committed in zip(state.drafts, state.session.tokens[state.base_len : base_len], strict=False):
            state.num_accepted += draft == committed
            state.num_scored += 1
            if draft != committed:
                break
        state.base_len, state.drafts = base_len, ()
