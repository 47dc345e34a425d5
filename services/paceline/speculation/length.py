"""Draft length policy: continue while the next token's expected gain exceeds its cost (see ``pricing``).

In rejection mode the length is fixed before anything is drawn, from the session's acceptance rate. A later confidence
depends on the tokens before it, so stopping by it would let a token influence whether it meets its deadline, and so
whether it is verified. That would bias the output.
"""

import math
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import replace

from paceline.common.types.messages import Proposal
from paceline.speculation.acceptance import AcceptanceTable, SessionAcceptance
from paceline.speculation.requests import DraftRequest, SessionText

LEVEL_EDGES = (0.2, 0.35, 0.5, 0.65, 0.8, 0.9, 0.97)  # between levels of a model's own confidence
_LEVELS = (0.12, 0.28, 0.43, 0.58, 0.73, 0.86, 0.94, 0.985, 0.7)  # the prior of each; the last is for no confidence
NUM_LEVELS = len(_LEVELS)
_UNKNOWN = NUM_LEVELS - 1
_NO_LOOKUP, _LOOKUP_AGREES, _LOOKUP_DIFFERS = range(3)
_LOOKUP_ODDS = (1.0, 2.5, 0.7)  # prior factor on the odds in each of these cases
_PRIORS = tuple(odds * level / (odds * level + 1 - level) for odds in _LOOKUP_ODDS for level in _LEVELS)
_INITIAL_SHARES = (0.05, 0.1, 0.1, 0.1, 0.1, 0.1, 0.15, 0.3, 0.0)
_ONLY_UNKNOWN = (0.0,) * _UNKNOWN + (1.0,)
_SHARE_RATE = 1 / 64  # per drafted token
_USUAL_SHARE_RATE = 1 / 256  # likewise, over all sessions
_RECOVERY_RATE = 1 / 256  # per round, towards the initial shares: a model that is not run cannot show that it improved


class _UsualShares:
    """How often each level of confidence has occurred in recent sessions."""

    def __init__(self) -> None:
        self._shares = list(_INITIAL_SHARES)

    def add(self, level: int) -> None:
        self._shares[level] += _USUAL_SHARE_RATE

    def for_new_session(self) -> list[float]:
        """Never lower than the initial ones: a model that is not run could not correct an underestimate."""
        total = sum(self._shares)
        self._shares = [share / total for share in self._shares]
        return list(max(self._shares, _INITIAL_SHARES, key=lambda shares: math.sumprod(shares, _LEVELS)))


class LengthPolicy:
    """Calibrates one model's confidences against acceptance, across all sessions."""

    def __init__(self) -> None:
        self._tables = {greedy: AcceptanceTable(_PRIORS) for greedy in (False, True)}
        self._shares = {greedy: _UsualShares() for greedy in (False, True)}

    def new_session(self, session: SessionText) -> DraftLength:
        greedy = session.sampling.greedy
        return DraftLength(session, self._tables[greedy].new_session(), self._shares[greedy])


class DraftLength:
    """Decides the length of one session's drafts. Each round: ``begin``, ``add`` for every token, then ``trim``."""

    def __init__(self, session: SessionText, acceptance: SessionAcceptance, usual_shares: _UsualShares) -> None:
        self._session = session
        self._acceptance = acceptance
        self._rejects = session.sampling.rejects
        self._initial_shares = _ONLY_UNKNOWN if self._rejects else _INITIAL_SHARES
        self._usual_shares = usual_shares
        # How often each level of confidence occurs.
        self._shares = list(_ONLY_UNKNOWN) if self._rejects else usual_shares.for_new_session()
        self._update_level_stats()

    def begin(self, request: DraftRequest) -> None:
        """Learn from the text committed since the last round, and start a new one."""
        self._acceptance.begin_round(self._session.tokens, request.base_len)
        self._start_draft(request)
        shares = zip(self._shares, self._initial_shares, strict=True)
        self._shares = [share + _RECOVERY_RATE * (initial - share) for share, initial in shares]
        total = sum(self._shares)
        self._shares = [share / total for share in self._shares]
        self._update_level_stats()

    def _update_level_stats(self) -> None:
        self._level_stats = list(zip(self._shares, self.acceptance_by_level(), strict=True))

    def acceptance_by_level(self) -> list[float]:
        return self._acceptance.probabilities(NUM_LEVELS)

    def observe_counts(self, seen: Sequence[int], rejected: Sequence[int]) -> None:
        """Learn from tokens that were drafted outside any round, counted by level."""
        self._acceptance.observe_counts(seen, rejected)

    def _start_draft(self, request: DraftRequest) -> None:
        self._request = request
        self._hint = () if self._rejects else request.hint
        self._confidences: list[float] = []
        self._survival = 1.0
        self.drafted: list[int] = []

    def worth_starting(self, max_tokens: int, *, round_s: float = 0.0, token_s: float = 0.0) -> bool:
        """Whether the model is expected to beat the request's alternative, given its time per round and per token."""
        prices = self._request.prices
        mean = self._mean_acceptance()
        gain = -prices.cost(round_s)
        for position in range(max_tokens):
            marginal = self._expected_gain(position, mean**position) - prices.cost(token_s)
            if marginal <= 0:
                break
            gain += marginal
            if gain > self._request.alternative_gain:
                return True
        return False

    def next_token_value_s(self, fragment_probability: float = 0.0) -> float:
        """Return the time that one more token is expected to save, net of verifying it. Infinite at a fixed K.

        ``fragment_probability`` is the probability that the last token so far is incomplete.
        """
        token_s = self._request.prices.token_s
        if not token_s:
            return math.inf
        gain = self._expected_gain(len(self._confidences), self._survival)
        if fragment_probability:
            gain = (1 - fragment_probability) * gain + self._gain_from_completing(fragment_probability)
        return token_s * gain

    def _gain_from_completing(self, fragment_probability: float) -> float:
        """A further step either lengthens the last token, or shows that it is whole."""
        position = len(self._confidences) - 1
        cost = self._request.prices.row_cost(position)
        whole_probability = 1 - fragment_probability
        if_whole = max(0.0, self._survival - cost)
        if_fragment = self._expected_gain(position, self._survival)
        without_step = max(0.0, whole_probability * self._survival - cost)
        return whole_probability * if_whole + fragment_probability * if_fragment - without_step

    def planned_length(self, max_tokens: int, token_s: float) -> int:
        """Return how many tokens to draft, at least one, if that must be decided before any confidence is known."""
        mean, cost = self._mean_acceptance(), self._request.prices.cost(token_s)
        return next((length for length in range(1, max_tokens) if mean ** (length + 1) < cost), max_tokens)

    def block_length(self, max_tokens: int) -> int:
        """Return the draft length for a drafter that reports confidences only after a whole block."""
        if not self._rejects:
            return max_tokens
        return self._request.prices.best_prefix([self._acceptance.probability(_UNKNOWN)] * max_tokens)[0]

    def add(self, token: int, confidence: float | None) -> None:
        """Record a drafted token and the model's own confidence, if it has one."""
        self.drafted.append(token)
        level = _UNKNOWN if confidence is None or self._rejects else bisect_right(LEVEL_EDGES, confidence)
        if level == _UNKNOWN:
            self._initial_shares = _ONLY_UNKNOWN
            self._shares = list(_ONLY_UNKNOWN)
        else:
            self._usual_shares.add(level)
        self._shares[level] += _SHARE_RATE
        lookup = _NO_LOOKUP if not self._hint else _LOOKUP_AGREES if self._hint[0] == token else _LOOKUP_DIFFERS
        self._hint = self._hint[1:] if lookup == _LOOKUP_AGREES else ()
        self._confidences.append(self._acceptance.add(token, lookup * len(_LEVELS) + level))
        self._survival *= self._confidences[-1]

    def retract(self, length: int) -> None:
        """Take back the drafted tokens after the first ``length``."""
        del self.drafted[length:], self._confidences[length:]
        self._acceptance.retract(length)
        self._survival = math.prod(self._confidences)
        hint = self._request.hint
        follows_hint = not self._rejects and hint[:length] == tuple(self.drafted)
        self._hint = hint[length:] if follows_hint else ()

    def trim(self, proposal: Proposal, fragment_probability: float = 0.0) -> Proposal:
        """Keep the tokens that are worth verifying, and attach calibrated confidences."""
        if proposal.confidence and not self._request.prices.token_s:
            return proposal  # at a fixed K, `paceline eval` measures the calibration of the drafter's own head
        confidences = tuple(self._confidences)
        if fragment_probability:
            confidences = (*confidences[:-1], confidences[-1] * (1 - fragment_probability))
        calibrated = replace(proposal, confidence=confidences)
        if self._rejects:
            return calibrated
        length, _ = self._request.prices.best_prefix(calibrated.confidence)
        return calibrated.prefix(length)

    def _mean_acceptance(self) -> float:
        return sum([share * probability for share, probability in self._level_stats])

    def _expected_gain(self, position: int, survival: float) -> float:
        """Expected net gain of the next draft token. A low-confidence token is dropped and costs no verification."""
        cost = self._request.prices.row_cost(position)
        return sum(
            [share * gain for share, probability in self._level_stats if (gain := survival * probability - cost) > 0]
        )
