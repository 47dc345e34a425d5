"""Whether drafting pays a session, and how many tokens to ask for.

Asking for K draft tokens costs time (the drafts, and the rows that verify them) and gains the accepted ones. The K that
is expected to commit the most tokens per second is asked for; none, where not asking commits more. What is expected
comes from the session's own proposals, over those of all sessions with that drafter, which are the prior.

An estimate can be wrong, so a session also keeps a **purse**, in tokens that plain decoding would have committed: it
starts with START, loses what an asked round cost, gains what it accepted, never holds more than PURSE and is topped up
by UPKEEP a round. Nothing is asked for from an empty purse. Whatever is drafted, n rounds lose at most
START + n · UPKEEP tokens, and the cost of one round, against plain decoding.

Text that is guessed well but for a name at its beginning would empty the purse at once, and then wait long for the
upkeep. So a session that has little stakes half of it at most on the rows of one round.

The first session of a batch to ask has all others wait for its drafts, which pays nobody; yet if all asked, all would
gain. So where the drafter's usual drafts would pay their part of that wait, a session is charged its part alone.

A session that does not ask probes after FIRST_PAUSE rounds, twice as many after each probe in vain up to LAST_PAUSE,
once its purse can pay for it: so after at most max(LAST_PAUSE, 2 · MOST_LOST / UPKEEP) rounds.

Nothing of this can change the output: how much is verified depends on the past alone, see DESIGN.md, section 3.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Protocol

from paceline.rounds.cost import DraftTimes

# Acceptance by position -----------------------------------------------------------------------------------------------
# How far drafts get, by position: what is expected of the next proposal from those seen.
#
# A position is at stake when all before it were accepted. What lies after the first rejection, after the tokens asked
# for or after the tokens verified was never observed, so what is counted is conditional, and a product of conditional
# estimates is a survival (Kaplan and Meier, 1958). Counts are discounted, for text changes, and start from a prior.


POSITIONS = 64  # the most draft tokens a request may ask for
LARGEST_UNIT = 1e100


class Expected(Protocol):
    """Anything that can stand for what is not known yet."""

    def accepted(self, position: int) -> float:
        """Chance that the draft at a position (from 0) is there and accepted, if all before it were."""
        ...

    def drafted(self, position: int) -> float:
        """Chance that there is a draft at a position, if there is one at the position before."""
        ...


class Guess:
    """The same chance everywhere, before anything was seen."""

    def __init__(self, accepted: float, drafted: float = 1.0) -> None:
        self._accepted, self._drafted = accepted, drafted

    def accepted(self, position: int) -> float:
        """See Expected."""
        del position
        return self._accepted

    def drafted(self, position: int) -> float:
        """See Expected."""
        del position
        return self._drafted


class Survival:
    """What was seen of one kind of drafts, over a prior.

    Args:
        prior: what is expected before anything was seen.
        weight: proposals that the prior counts for.
        memory: proposals that are remembered.
    """

    __slots__ = ("_drafted", "_further", "_keep", "_passed", "_prior", "_reached", "_stake", "_unit", "_weight")

    def __init__(self, prior: Expected, *, weight: float, memory: float) -> None:
        self._prior, self._weight, self._keep = prior, weight, 1 - 1 / memory
        self._unit = 1.0  # what one proposal counts now: it grows, instead of all that was counted before fading
        # Proposals by how many positions, from the first: adding one is a matter of four numbers.
        self._stake = [0.0] * (POSITIONS + 1)  # were at stake
        self._passed = [0.0] * (POSITIONS + 1)  # of these, were accepted, too
        self._reached = [0.0] * (POSITIONS + 1)  # were asked for, with a token before them
        self._drafted = [0.0] * (POSITIONS + 1)  # of these, got one
        self._further: tuple[list[float], ...] = ()  # the same by position, once somebody asks; see ``_by_position``

    def accepted(self, position: int) -> float:
        """See Expected."""
        stake, passed, _, _ = self._by_position()
        return self._chance(passed[position], stake[position], self._prior.accepted(position))

    def drafted(self, position: int) -> float:
        """See Expected."""
        _, _, reached, drafted = self._by_position()
        return self._chance(drafted[position], reached[position], self._prior.drafted(position))

    def _chance(self, hits: float, of: float, prior: float) -> float:
        weight = self._weight * self._unit
        return (hits + weight * prior) / (of + weight)

    def _by_position(self) -> tuple[list[float], ...]:
        """For each position, the proposals that got further."""
        if not self._further:
            counted = self._stake, self._passed, self._reached, self._drafted
            self._further = tuple(list(accumulate(reversed(counts[1:])))[::-1] for counts in counted)
        return self._further

    def add(self, *, asked: int, drafted: int, verified: int, accepted: int) -> None:
        """A proposal of ``drafted`` tokens came, of ``asked``; of ``verified`` ones, ``accepted`` were."""
        assert accepted <= verified <= drafted <= asked <= POSITIONS, (asked, drafted, verified, accepted)
        self.fade(1.0)
        clipped = accepted == verified < drafted  # the next one was there, and nobody looked at it
        unit = self._unit
        self._reached[drafted + (drafted < asked)] += unit
        self._drafted[drafted] += unit
        self._stake[accepted + (accepted < asked and not clipped)] += unit
        self._passed[accepted] += unit
        self._further = ()

    def fade(self, proposals: float) -> None:
        """Remember less, as after so many proposals."""
        self._unit /= self._keep**proposals
        if self._unit > LARGEST_UNIT:
            for counts in (self._stake, self._passed, self._reached, self._drafted):
                counts[:] = [count / self._unit for count in counts]
            self._unit, self._further = 1.0, ()

    def gains(self, most: int) -> list[float]:
        """Expected accepted tokens of a proposal asked for 0, 1, … ``most`` tokens."""
        return _sums(map(self.accepted, range(most)))

    def lengths(self, most: int) -> list[float]:
        """Expected draft tokens of a proposal asked for 0, 1, … ``most`` tokens."""
        return _sums(map(self.drafted, range(most)))


def _sums(chances: Iterable[float]) -> list[float]:
    """Of the products of the first 0, 1, … chances."""
    total, product, out = 0.0, 1.0, [0.0]
    for chance in chances:
        product *= chance
        total += product
        out.append(total)
    return out


# Payoff ---------------------------------------------------------------------------------------------------------------


START, PURSE = 1.25, 8.0
UPKEEP = 0.0125
MOST_LOST = 5.0  # tokens that one round is held to have cost at most, and a probe to cost
FIRST_PAUSE, LAST_PAUSE = 8, 64
REVIEW, LAST_REVIEW = 4, 32  # rounds for which a choice of K holds: of a session alone, and of one among very many
MARGIN = 0.02  # tokens a round that asking must gain over not asking
CURIOUS = 3  # proposals accepted as a whole, after which one token more is asked for: nobody else tells what it does
FADING = 0.5  # of a proposal's memory, per round without one
UNKNOWN = Guess(0.6)
UNKNOWN_WEIGHT, OWN_WEIGHT = 4.0, 4.0
LONG_MEMORY, MEMORY = 500.0, 25.0


@dataclass(slots=True)
class Load:
    """What a session's round shares its step with. ``seconds`` is the time of a step by all its rows; 0: not known."""

    seconds: Callable[[float], float]
    rows: float = 0.0  # of others in the same step
    tokens: float = 0.0  # they commit in it
    wait_s: float = 0.0  # their drafts are waited for anyway
    sharing: float = 1.0  # sessions, this one too, that share the time their drafts take
    company: float = 1.0  # sessions, this one too, that would share it if they asked
    priced: bool = False  # a token per ``plain_s`` is what time is worth already, whatever this session does
    plain_s: float = field(init=False)  # of a round in which the session asks for nothing
    _steps_s: dict[float, float] = field(init=False, default_factory=dict)  # the sessions of a step ask much the same

    def __post_init__(self) -> None:
        self.plain_s = self.wait_s + self.step_s(1)

    def step_s(self, rows: float) -> float:
        """Seconds of a step in which the session has so many rows."""
        if rows not in self._steps_s:
            self._steps_s[rows] = self.seconds(self.rows + rows)
        return self._steps_s[rows]

    def round_s(self, draft_s: float, rows: float) -> float:
        """Seconds of a round with so many rows of the session's, whose drafts take ``draft_s``."""
        return max(self.wait_s, draft_s / self.sharing) + self.step_s(rows)


class DrafterRecord:
    """What all sessions with one drafter, of one target, have seen of it."""

    def __init__(self) -> None:
        self.survival = Survival(UNKNOWN, weight=UNKNOWN_WEIGHT, memory=LONG_MEMORY)
        self.times = DraftTimes()

    def observe(self, *, asked: int, drafted: int, verified: int, accepted: int, draft_s: float) -> None:
        """A proposal came, after so long."""
        self.times.add(asked, draft_s)
        self.survival.add(asked=asked, drafted=drafted, verified=verified, accepted=accepted)


class Payoff:
    """One session with one drafter. ``record`` is that drafter's."""

    def __init__(self, record: DrafterRecord) -> None:
        self.purse = START
        self.stopped = False
        self.rests = False  # nothing will be asked for in the next round: said one ahead, and kept to
        self.record = record
        self._own = Survival(record.survival, weight=OWN_WEIGHT, memory=MEMORY)
        self._pause = FIRST_PAUSE
        self._part = 1.0  # of the time that its drafts take, what it is charged
        self._quiet = 0  # rounds since the last question
        self._whole = 0  # proposals in a row of which all that was asked for was accepted
        self._plan, self._most, self._holds = (0, False), 0, 0  # see _planned
        self.prices = 0.0, 0.0  # seconds in which a token is committed (0: not known), and that a row adds to a step

    def choose(self, most: int, load: Load) -> int:
        """Draft tokens to ask for in the next round, 0 to ``most``. To be called once a round."""
        self.purse = min(PURSE, self.purse + UPKEEP)
        if most <= 0:
            return 0
        if not self.stopped:
            k, pays = self._planned(most, load)
            if pays and self.purse > 0:
                return self._staked(min(most, k + 1) if self._whole >= CURIOUS else k, load)
            self.stopped, self._quiet = True, 0
        return self._probe(most, load)

    def _staked(self, k: int, load: Load) -> int:
        """``k``, or as many draft tokens as half of a small purse pays the rows of; one at least."""
        row_s = self.prices[1]
        if self.purse >= PURSE / 2 or not row_s:
            return k
        purse_s = self.purse * load.plain_s / (load.tokens + 1)
        return max(1, int(min(k, purse_s / 2 / row_s)))

    def _probe(self, most: int, load: Load) -> int:
        """What a session asks for that does not, as a rule."""
        self._quiet += 1
        self._own.fade(FADING)
        if self._quiet + 1 < self._pause:
            self.rests = True
            return 0
        k = self._staked(self._planned(most, load)[0], load)
        price = self._price(k, load)
        probes = self._quiet >= self._pause and self.purse >= price and not self.rests
        self.rests = not probes and self.purse + UPKEEP < price
        return k if probes else 0

    def observe(
        self, *, asked: int, drafted: int, verified: int, accepted: int, draft_s: float, missed: bool, load: Load
    ) -> None:
        """What came of a round that waited ``draft_s`` for the answer to a question; ``missed``: it did not come."""
        times = self.record.times
        if not missed:
            self.record.observe(asked=asked, drafted=drafted, verified=verified, accepted=accepted, draft_s=draft_s)
            self._own.add(asked=asked, drafted=drafted, verified=verified, accepted=accepted)
        spent_s = draft_s if missed else times.seconds(asked)
        gained = accepted - self._lost(spent_s, verified, load)
        self.purse = min(PURSE, self.purse + gained)
        self._quiet, self._whole = 0, self._whole % CURIOUS + 1 if accepted == asked else 0
        if self.purse >= START and not self.stopped:
            self._pause = FIRST_PAUSE
        if self.stopped and gained <= 0:
            self._pause = min(LAST_PAUSE, 2 * self._pause)
        elif self.stopped:  # one good probe in bad text may be luck: the estimate has a say, another comes soon
            self._pause, self._holds = FIRST_PAUSE, 0
            self.stopped = self.purse <= 0 or not self._best(asked, load)[1]

    def value(self, k: int, load: Load) -> float:
        """Tokens that asking for ``k`` is expected to gain over not asking."""
        return self._own.gains(k)[k] - self._price(k, load)

    def chances(self, k: int) -> tuple[float, ...]:
        """Estimated conditional acceptance of each of ``k`` draft tokens."""
        return tuple(self._own.accepted(position) for position in range(k))

    def _planned(self, most: int, load: Load) -> tuple[int, bool]:
        """The best K as it was found some rounds ago; the purse is looked at in each.

        The more a step commits, the less one session's K matters to it, and the more it costs to review them all.
        """
        if self._holds <= 0 or self._most != most:
            self._plan, self._most = self._best(most, load), most
            known = bool(self.prices[0])  # what anything costs
            self._holds = min(LAST_REVIEW, REVIEW + int(load.tokens / 4)) if known else 0
        self._holds -= 1
        return self._plan

    def _best(self, most: int, load: Load) -> tuple[int, bool]:
        """The best K of at least 1, and whether it beats not asking."""
        plain_s = load.plain_s
        self.prices = 0.0, 0.0
        if plain_s <= 0:
            return most, True  # nobody knows yet what anything costs
        gains, lengths = self._own.gains(most), self._own.lengths(most)
        draft_s, others = self.record.times.seconds, load.tokens + 1
        shared_s = load.round_s(draft_s(1) / load.company, 2) - plain_s
        self._part = 1 / load.company if self.record.survival.accepted(0) > shared_s * others / plain_s else 1.0
        best, best_rate, best_value, best_s = 1, -math.inf, 0.0, plain_s
        for k in range(1, most + 1):
            took_s = load.round_s(self._part * draft_s(k), 1 + lengths[k])
            value = gains[k] - (took_s - plain_s) * others / plain_s
            rate = value if load.priced else (others + gains[k]) / took_s
            if rate > best_rate:
                best, best_rate, best_value, best_s = k, rate, value, took_s
        token_s = min(plain_s / others, best_s / (others + gains[best]))
        self.prices = token_s, (load.step_s(1 + best) - load.step_s(1)) / best
        return best, best_value > MARGIN

    def _price(self, k: int, load: Load) -> float:
        """Tokens that asking for ``k`` costs if none is accepted."""
        return self._lost(self.record.times.seconds(k), self._own.lengths(k)[k], load)

    def _lost(self, draft_s: float, verified: float, load: Load) -> float:
        """Tokens that plain decoding would have committed in the time a question cost: 0 to MOST_LOST."""
        plain_s = load.plain_s
        if plain_s <= 0:
            return 0.0
        cost_s = load.round_s(self._part * draft_s, 1 + verified) - plain_s
        return min(MOST_LOST, max(0.0, cost_s * (load.tokens + 1) / plain_s))
