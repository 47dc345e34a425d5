"""The router's part of ``auto`` mode: whether a request speculates, and what its drafts cost (see ``pricing``).

A request speculates while its measured net gain, plus a prior from other requests, is positive. Measurements decay, so
a request that stopped speculating retries later, after a delay that grows with its loss. Unpredictable text thus costs
the prior plus one round at first, then ``DECAY`` times that per round. An isolated stall is only partly charged.
The larger its batch, the more a request counts the mean gain of all requests instead of its own.

Short requests cannot each afford a prior for a drafter that loses on average. They then probe it from a common budget
of ``PROBE_SHARE`` of their time. Rounds in which a draft model deferred its prefill are accounted separately.

Where the drafter can work while the verifier decodes on, none of this is risked. A request that does not wait still
requests drafts, and they show what waiting would have gained. It waits only if that beats using them late. A batch
decides together and on measurements alone, since a few waiting requests delay it as much as all of them would.

A draft model that can draft ahead is not waited for, unless its trees gain little or the wait would be very short.

If the verifier has a head, a step without remote drafts commits several tokens. Gains are then counted in such steps.

Drafters that report confidences choose the length themselves, token by token. For the others, the router estimates
confidences by position. Decisions depend on past rounds alone, so they cannot change the output.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import cached_property
from itertools import pairwise, repeat

from paceline.speculation.acceptance import AcceptanceTable
from paceline.speculation.ahead_gain import MIN_AHEAD_GAIN, AheadGain
from paceline.speculation.head import HeadAcceptance
from paceline.speculation.pricing import FREE, Prices
from paceline.types.messages import Proposal
from paceline.types.moving_average import Ema

DECAY = 1 / 256  # of a request's measured gain, per round
PRIOR_ROUNDS = 4.0  # weight of the drafter's mean gain
MIN_PRIOR, MAX_PRIOR = 1.25, 4.0  # tokens
MAX_UPSIDE = 0.4  # tokens per round that a drafter may lose on average and still get the full prior
LOSING_PRIOR = 0.2  # for a drafter that loses more
MAX_PROBE_DEBT = 1.0  # plain steps by which that prior may overdraw the probe budget
PROBE_SHARE = 1 / 128  # of the time
PREFILL_ALLOWANCE = 0.5  # of the cost of a prefill; allowed so that one unlucky round does not waste it
STALL_LOSS = 1.0  # a round that loses more tokens is a stall
STALL_PRIOR_SHARE = 0.8  # the most that an isolated stall is charged, so that it cannot stop a request
STALL_INTERVAL = 16  # drafted rounds; stalls closer together than this are the drafter's real cost
MAX_GAIN = 8.0  # tokens; limits how long earlier gains offset later losses
MIN_BATCH_GAIN = 0.15  # tokens per round that a batch must gain by waiting; recalling its credit has a cost too
MIN_LATE_GAIN = 0.25  # tokens per unawaited draft that justify requesting the next one at once
LATE_YIELD = 0.5  # of the ideal gain of unawaited drafts, since they queue and pause after a miss; fitted in simulation
MAX_CHEAP_WAIT = 0.18  # of a step; a shorter wait in every round costs less than the rounds in which a tree misses
TYPICAL_DRAFT_STEPS = 4
AHEAD_WEIGHT = 1 / 16  # of one round in a request's own gain from drafting ahead
AHEAD_ROUNDS_PER_UPDATE = 16  # only renewals read the averages, so updating them in every round would waste time
MIN_PROBE_INTERVAL, MAX_PROBE_INTERVAL = 4, 128  # rounds between other unawaited drafts; within these, one per step
SLOW_BACKOFF = 4  # factor on that interval after a draft too slow to gain anything
PRICED_POSITIONS = 8  # priced one by one
LONG_DRAFT_LENGTHS = (15, 31, 63)  # later positions share the lowest mean price up to one of these
MIN_PRICE_RISE = 0.05  # tokens per row beyond that length; a smaller rise is not worth longer draft requests
INITIAL_ACCEPTANCE = 0.6
BEST_ACCEPTANCE = 0.9  # drafts that break even only above this rate gain less than requesting them costs
INITIAL_GAIN = 0.7  # tokens per round
INITIAL_GAIN_ROUNDS, GAIN_WINDOW_ROUNDS = 4, 50  # the weight of INITIAL_GAIN, and of all past rounds at most


class StepCosts:
    """Verify times of a batch whose requests all draft the same number of tokens.

    Args:
        step_s: maps a step's rows to its duration; returns 0 before any measurement.
        batch_size: requests in the step.
    """

    def __init__(self, step_s: Callable[[float], float], batch_size: float = 1.0) -> None:
        self._step_s = step_s
        self.batch_size = batch_size

    def per_request_s(self, draft_tokens: float) -> float:
        """One request's share of a step in which each verifies this many draft tokens."""
        return self._step_s(self.batch_size * (1 + draft_tokens)) / self.batch_size

    @cached_property
    def plain_step_s(self) -> float:
        return self._step_s(self.batch_size)

    @cached_property
    def plain(self) -> Prices:
        """The time per token without speculation, and the time that each draft token adds."""
        shares = [self.per_request_s(count) for count in range(PRICED_POSITIONS + 1)]
        rows_s = [max(0.0, after - before) for before, after in pairwise(shares)]
        later_s, length = min(
            ((self.per_request_s(k) - shares[-1]) / (k - PRICED_POSITIONS), k) for k in LONG_DRAFT_LENGTHS
        )
        rows_s.append(max(0.0, later_s))
        if length < (longest := LONG_DRAFT_LENGTHS[-1]):
            beyond_s = (self.per_request_s(longest) - self.per_request_s(length)) / (longest - length)
            if beyond_s - later_s > MIN_PRICE_RISE * shares[0]:
                rows_s += [*repeat(rows_s[-1], length - len(rows_s)), beyond_s]
        return Prices(shares[0], tuple(rows_s))

    @cached_property
    def compute_bound(self) -> bool:
        """Whether a draft token costs nearly a whole token. Requesting drafts would then only delay the batch."""
        return not self.plain.best_prefix(repeat(BEST_ACCEPTANCE, PRICED_POSITIONS))[0]


class PrefillState(Enum):
    DONE = auto()
    RUNNING = auto()
    DEFERRED = auto()


@dataclass(slots=True)
class DraftedRound:
    wait_s: float
    verified: int
    accepted: int
    prefill: PrefillState = PrefillState.DONE  # of the draft model; until then only lookups take part
    prefill_s: float = 0.0  # waited for prefills, in addition to ``wait_s``
    drafting_share: float = 1.0  # of the batch's requests; they are charged for the wait of all
    accepted_later: int = 0  # of an unawaited draft, beyond the tokens that one step can verify


class SharedGain:
    """The recent net gain of all requests, and their common budget for probing a drafter that is losing."""

    def __init__(self, initial: float) -> None:
        self._initial = initial
        self._reset()

    def _reset(self) -> None:
        self.mean = self._initial  # tokens per round
        self._batch_size = Ema(0.1)
        self.measured = 0.0  # the part of ``mean`` that is not due to ``initial``
        self.probe_budget = 0.0  # plain steps; negative after a failed probe
        self._accepted = 0.0  # per round, where only waiting can show a drafter's gain
        self._num_rounds = INITIAL_GAIN_ROUNDS

    @property
    def optimistic_mean(self) -> float:
        """One hard text can bring a useful drafter's mean below 0, and other text may get twice as many accepted."""
        return self.mean + min(MAX_UPSIDE, self._accepted)

    @property
    def losing(self) -> bool:
        return self.optimistic_mean <= 0

    def add(self, gain: float, batch_size: float, accepted: int = 0) -> None:
        self._num_rounds = min(GAIN_WINDOW_ROUNDS, self._num_rounds + 1)
        self.mean += (gain - self.mean) / self._num_rounds
        self._accepted += (accepted - self._accepted) / self._num_rounds
        self.measured += (gain - self.measured) / self._num_rounds
        self._batch_size.add(batch_size)
        self.fund_probes(gain / batch_size)

    def forget_heavier_load(self, batch_size: float) -> None:
        """A loss in much larger batches says little, and probes would take many requests to outweigh it."""
        if self.mean < self._initial and 2 * batch_size < self._batch_size.get(0.0):
            self._reset()

    def fund_probes(self, steps: float) -> None:
        self.probe_budget = max(-2 * MAX_PROBE_DEBT, min(MIN_PRIOR, self.probe_budget + steps)) if self.losing else 0.0


class DrafterStats:
    """Recent rounds of all requests with one drafter and one target."""

    def __init__(self) -> None:
        self.wait_s = Ema(0.1, 0.0)
        self.verified = Ema(0.1, 0.0)
        self.accepted = Ema(0.1, 0.0)
        self.accepted_late = Ema(0.1, 0.0)
        self.draft_step_s = Ema(0.1)  # known once the model has drafted ahead
        self.ahead_gain = AheadGain()
        self.gain = SharedGain(INITIAL_GAIN)
        self.deferred_gain = SharedGain(0.0)  # of the rounds that its model took no part in
        self.reports_confidences = False
        self.by_position = AcceptanceTable((INITIAL_ACCEPTANCE,) * PRICED_POSITIONS)  # the last covers later ones
        self._prices: tuple[StepCosts | None, Prices] = None, FREE

    def prices(self, costs: StepCosts) -> Prices:
        """Return prices at the measured speculative speed. At a higher speed, the same delay costs more tokens."""
        if self._prices[0] is not costs:  # once for all requests of a step
            round_s = self.wait_s.get(0.0) / costs.batch_size + costs.per_request_s(self.verified.get(0.0))
            token_s = min(costs.plain.token_s, round_s / (1 + self.accepted.get(0.0)))
            self._prices = costs, Prices(token_s, costs.plain.rows_s)
        return self._prices[1]

    def observe(self, drafted: DraftedRound) -> None:
        self.wait_s.add(drafted.wait_s)
        self.verified.add(drafted.verified)
        self.accepted.add(drafted.accepted)


class SpeculationController:
    """Decides whether and how much one request speculates with one drafter."""

    def __init__(self, stats: DrafterStats) -> None:
        self.stats = stats
        self.has_buffer = False
        self._ahead_gain = Ema(AHEAD_WEIGHT, 0.0)
        self._ahead_rounds: list[tuple[int, int, float]] = []  # the arguments of ``observe_ahead``, until averaged
        self.head: HeadAcceptance | None = None
        self._initial_prior = _initial_prior(stats)
        self._is_new = True
        self._shared = stats.gain  # of rounds like its last one
        self._gain = 0.0
        self._rounds_since_stall = STALL_INTERVAL
        self._excused = 0.0  # loss waived for the last stall; charged after all if another follows soon
        self._acceptance = stats.by_position.new_session()
        self._accepted = Ema(0.1, stats.accepted.get(0.0))
        self._verified = Ema(0.1, stats.verified.get(0.0))
        self._batch_size = 0.0  # of the last round with drafts
        self._slow_interval = MIN_PROBE_INTERVAL  # grows while drafts take more steps than they have tokens
        self._load = 1.0  # the current batch size
        self._skips_round = False  # decided one round early, since the verifier then holds back the context features

    def configure(self, *, has_buffer: bool, head: HeadAcceptance | None) -> None:
        """Say what the request's current workers can do."""
        self.has_buffer = has_buffer
        self.head = head

    @property
    def speculates(self) -> bool:
        """Whether the next round waits for drafts."""
        return not self._skips_round and self._expects_gain

    def gains_ahead(self, batch_size: float, now: float) -> bool:
        """Whether drafting ahead pays for most requests, or for this one."""
        self.average_ahead_rounds()
        return self.stats.ahead_gain.review(batch_size, now) or self._ahead_gain.get(0.0) >= MIN_AHEAD_GAIN

    @property
    def _expects_gain(self) -> bool:
        if self.has_buffer and self._load > 1:
            return self._shared.measured > MIN_BATCH_GAIN or self._gain > MAX_PRIOR
        if self.has_buffer and (self._shared.losing or self.head is not None):
            return self._gain > 0
        if self._shared.probe_budget > 0 and self._gain + self._initial_prior > 0:
            return True
        # The requests of a batch test the same thing together, so each needs a smaller prior for it.
        return self._gain + self._prior / math.sqrt(max(1.0, self._batch_size)) > 0

    @property
    def _prior(self) -> float:
        if not self._shared.losing:
            return self._initial_prior
        return LOSING_PRIOR if self._shared.probe_budget > -MAX_PROBE_DEBT else 0.0

    def prices(self, costs: StepCosts) -> Prices:
        """Return prices at this request's own speed: a token of predictable text saves less time than a hard one."""
        stats, shared = self.stats, self.stats.prices(costs)
        mean_verified = stats.verified.get(0.0)
        extra_rows_s = (self._verified.get(0.0) - mean_verified) * shared.row_s(int(mean_verified))
        round_s = shared.token_s * (1 + stats.accepted.get(0.0)) + extra_rows_s
        token_s = min(costs.plain.token_s, round_s / (1 + self._accepted.get(0.0)))
        return Prices(token_s, shared.rows_s) if token_s > 0 else shared

    def update_load(self, batch_size: float) -> None:
        """Retry speculation once the batch size has halved, because smaller batches benefit more from it."""
        self._load = batch_size
        if self._is_new and not self.has_buffer:  # the last requests of a burst have too little left to gain
            self.stats.gain.forget_heavier_load(batch_size)
            self._initial_prior = _initial_prior(self.stats)
        self._is_new = False
        if batch_size <= self._batch_size / 2 and not self.has_buffer:
            self._batch_size = batch_size
            self.retry(PROBE_SHARE)  # enough for one round

    def retry(self, allowance: float = LOSING_PRIOR) -> None:
        """Forget past losses, because conditions have changed. ``allowance`` is in tokens, and adds to the prior."""
        self._gain = max(self._gain, allowance)
        self._skips_round = False

    def next_round(self, max_tokens: int, prices: Prices) -> int:
        """Return how many draft tokens to request, from 0 to ``max_tokens``. Call it once per round."""
        speculates = self.speculates
        self._gain *= 1 - DECAY
        self._shared.fund_probes(PROBE_SHARE / self._load)
        self._skips_round = not (speculates or self._expects_gain)
        return self.draft_length(max_tokens, prices) if speculates else 0

    def draft_length(self, max_tokens: int, prices: Prices) -> int:
        if self.stats.reports_confidences or not max_tokens:
            return max_tokens
        return max(1, prices.best_prefix(map(self._acceptance.probability, _buckets(max_tokens)))[0])

    def with_confidences(self, proposal: Proposal, text: Sequence[int], position: int | None = None) -> Proposal:
        """Return a proposal that continues ``text[:position]`` with confidences, estimating any that it lacks."""
        if not proposal.tokens:
            return proposal
        self.stats.reports_confidences = bool(proposal.confidence)
        if proposal.confidence:
            return proposal
        self._acceptance.begin_round(text, position or len(text))
        confidence = tuple(map(self._acceptance.add, proposal.tokens, _buckets(len(proposal.tokens))))
        return replace(proposal, confidence=confidence)

    def observe(self, drafted: DraftedRound, costs: StepCosts) -> None:
        if drafted.prefill_s:
            self.retry(min(MAX_PRIOR, PREFILL_ALLOWANCE * costs.plain.cost(drafted.prefill_s / costs.batch_size)))
        is_probe = self._shared.probe_budget > 0
        gain = self._net_gain(drafted, costs)
        self._shared = self.stats.deferred_gain if drafted.prefill is PrefillState.DEFERRED else self.stats.gain
        self._rounds_since_stall += 1
        if gain < -STALL_LOSS:
            if self._rounds_since_stall > STALL_INTERVAL:
                charged = min(STALL_LOSS, STALL_PRIOR_SHARE * self._prior)
                gain, self._excused = -charged, -charged - gain
            else:
                gain, self._excused = gain - self._excused, 0.0
            self._rounds_since_stall = 0
        self._add(drafted, gain, costs)
        if is_probe and drafted.prefill is PrefillState.RUNNING and self._shared.probe_budget > -MAX_PROBE_DEBT:
            self.retry(PROBE_SHARE)  # by the next probe, the model would have fallen behind again

    def observe_unawaited(self, drafted: DraftedRound, costs: StepCosts) -> int:
        """Learn from drafts that no round waited for, as if one had. Return the rounds until the next request."""
        self._shared = self.stats.gain
        self._add(drafted, max(-MAX_PRIOR, self._net_gain(drafted, costs)), costs)
        # Nothing was really lost, so a long run of poor drafts must not outweigh good ones that follow.
        prior = 0.0 if self._shared.losing else self._initial_prior
        self._gain = max(self._gain, -(prior + STALL_LOSS) / costs.batch_size)
        steps_late = _steps_late(drafted.wait_s, costs)
        accepted_late = max(0.0, self._steps_saved(drafted.accepted + drafted.accepted_later) - steps_late)
        self.stats.accepted_late.add(accepted_late)
        if steps_late > max(MIN_PROBE_INTERVAL, drafted.verified):
            self._slow_interval = min(MAX_PROBE_INTERVAL, SLOW_BACKOFF * self._slow_interval)
            return max(self._slow_interval, probe_interval(costs))
        self._slow_interval = MIN_PROBE_INTERVAL
        return 0 if accepted_late or self.stats.accepted_late.get(0.0) >= MIN_LATE_GAIN else probe_interval(costs)

    def is_waiting_cheap(self, costs: StepCosts, round_trip_s: float) -> bool:
        """Whether the draft model is so much faster than the target that waiting for it beats drafting ahead."""
        estimate_s = 2 * round_trip_s + TYPICAL_DRAFT_STEPS * self.stats.draft_step_s.get(math.inf)
        measured_s = self.stats.wait_s.get(0.0) / 2  # long drafts wait longer, but gain more too
        return max(estimate_s, measured_s) < MAX_CHEAP_WAIT * costs.plain_step_s

    def observe_ahead(self, verified: int, accepted: int, draft_step_s: float = 0.0) -> None:
        """Learn from a round whose session is drafted ahead."""
        self._ahead_rounds.append((verified, accepted, draft_step_s))
        if len(self._ahead_rounds) >= AHEAD_ROUNDS_PER_UPDATE:
            self.average_ahead_rounds()

    def average_ahead_rounds(self) -> None:
        """Call this when the request ends too, or short ones would never count."""
        count = len(self._ahead_rounds)
        if not count:
            return
        verified, accepted, draft_steps_s = zip(*self._ahead_rounds, strict=True)
        self._ahead_rounds.clear()
        stats = self.stats
        mean_verified = sum(verified) / count
        mean_accepted = sum(accepted) / count
        for average in (self._verified, stats.verified):
            average.add_repeated(mean_verified, count)
        for average in (self._accepted, self._ahead_gain, stats.accepted):
            average.add_repeated(mean_accepted, count)
        stats.wait_s.add_repeated(0.0, count)
        stats.ahead_gain.add(mean_accepted, count)
        if known_s := list(filter(None, draft_steps_s)):
            stats.draft_step_s.add_repeated(sum(known_s) / len(known_s), len(known_s))

    def _add_speed(self, drafted: DraftedRound) -> None:
        self.stats.observe(drafted)
        self._accepted.add(drafted.accepted)
        self._verified.add(drafted.verified)

    def _steps_saved(self, num_accepted: int) -> float:
        return num_accepted if self.head is None else (1 + num_accepted) / (1 + self.head.mean) - 1

    def _net_gain(self, drafted: DraftedRound, costs: StepCosts) -> float:
        """Return the tokens that a round gains by waiting, compared with decoding on."""
        wait_cost = costs.plain.cost(drafted.wait_s / (drafted.drafting_share * costs.batch_size))
        rows_cost = costs.plain.cost(costs.per_request_s(drafted.verified) - costs.plain.token_s)
        steps_saved = self._steps_saved(drafted.accepted) if drafted.verified else 0.0
        gain = steps_saved - rows_cost - wait_cost
        if not self.has_buffer:
            return gain
        steps_late = _steps_late(drafted.wait_s, costs)
        late_gain_per_step = LATE_YIELD * max(0.0, steps_saved - rows_cost - steps_late) / (1 + steps_late)
        return gain - late_gain_per_step * (1 + costs.plain.cost(drafted.wait_s / costs.batch_size))

    def _add(self, drafted: DraftedRound, gain: float, costs: StepCosts) -> None:
        self._load = self._batch_size = costs.batch_size
        self._add_speed(drafted)
        self._ahead_gain.add(max(0, drafted.accepted - _steps_late(drafted.wait_s, costs)))
        self._shared.add(gain, costs.batch_size, 0 if self.has_buffer else drafted.accepted)
        # A batch waits for drafts whether or not one request stops, and the drafter drops that request's poor tokens.
        own_share = 1 / costs.batch_size
        # One rejected long lookup can lose more than MAX_GAIN, so the gain of an accepted one is kept in full.
        max_gain = max(MAX_GAIN, own_share * gain, self._gain)
        mean = self._shared.measured if self.has_buffer else self._shared.mean
        self._gain = min(max_gain, self._gain + own_share * gain + (1 - own_share) * mean)


def _initial_prior(stats: DrafterStats) -> float:
    return min(MAX_PRIOR, max(MIN_PRIOR, PRIOR_ROUNDS * stats.gain.optimistic_mean))


def probe_interval(costs: StepCosts) -> int:
    return min(MAX_PROBE_INTERVAL, max(MIN_PROBE_INTERVAL, round(costs.batch_size)))


def _steps_late(latency_s: float, costs: StepCosts) -> int:
    """Return the steps that a verifier begins before the drafts reach it, if it does not wait."""
    return 1 + int(latency_s / costs.plain_step_s) if costs.plain_step_s else 1


def _buckets(num_tokens: int) -> list[int]:
    return [min(position, PRICED_POSITIONS - 1) for position in range(num_tokens)]
