"""What an autoscaler sees of a cluster, whether that can be true, and what load it expects from it."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, fields

from paceline.rounds.cost import Ema
from paceline.scaling.planning.settings import Curves, Goals, Profile
from paceline.types.workers import Side

LOAD_WEIGHT, SHAPE_WEIGHT = 1 / 6, 1 / 12  # of an interval: in how many requests come, and in what they are like
SURPRISE = 3.0  # standard deviations: beyond them the load has changed, and its past says nothing
LEAST_JUDGED = 20  # draft tokens of an interval that say something of acceptance
MOST_BUSY = 1.5  # a step is counted when it ends, in one interval or the next


@dataclass(slots=True)
class Activity:
    """Of all routers and workers together, over an interval."""

    seconds: float = 0.0
    arrived: float = 0.0  # requests, refused ones too
    started: float = 0.0  # had their first token
    ended: float = 0.0  # after that
    prompt_tokens: float = 0.0  # of those that ended
    tokens: float = 0.0  # committed
    rounds: float = 0.0  # of one session each
    verified: float = 0.0  # draft tokens
    judged: float = 0.0  # of these, with all before them accepted
    accepted: float = 0.0
    steps: float = 0.0
    rows: float = 0.0  # of steps; what a cache had of prompts is not among them
    step_s: float = 0.0
    draft_runs: float = 0.0
    draft_s: float = 0.0
    first_token_s: float = 0.0  # summed over those that started
    between_tokens_s: float = 0.0  # summed over tokens
    # At its end:
    running: float = 0.0  # sessions that verifiers hold
    waiting: float = 0.0  # requests that have no place yet


@dataclass(frozen=True, slots=True)
class PoolSize:
    """Workers that a pool is meant to have, and those that serve."""

    desired: int
    ready: int


@dataclass(frozen=True, slots=True)
class Observation:
    """One look at a cluster, at a moment in seconds. Without activity, metrics are missing."""

    now: float
    pools: Mapping[Side, PoolSize]
    activity: Activity | None

    def busy(self, side: Side) -> float:
        """The share of their time that a pool's workers computed."""
        seen = self.activity or Activity()
        return ratio(seen.step_s if side is Side.VERIFIER else seen.draft_s, seen.seconds * self.pools[side].ready)


def ratio(part: float, whole: float) -> float:
    """0 where there is no whole."""
    return part / whole if whole else 0.0


def doubt(seen: Activity, verifiers: int, profile: Profile) -> str:
    """Why metrics can't be true of so many verifiers; empty if they can. Routers and workers count apart, so that each
    is a witness of the other."""
    for each in fields(seen):
        if not 0 <= getattr(seen, each.name) < math.inf:
            return f"{each.name} is {getattr(seen, each.name)}"
    under_way = 4 * verifiers * profile.step_tokens  # rows that one has counted, and the other not yet
    contradictions = {
        "no time has passed": not seen.seconds,
        "more drafts are accepted than were judged": seen.accepted > seen.judged,
        "verifiers were busy for longer than they ran": seen.step_s > MOST_BUSY * seen.seconds * max(1, verifiers),
        "routers count more tokens than verifiers rows": seen.tokens > 2 * seen.rows + under_way,
        "routers count more answers than tokens": seen.started > seen.tokens + under_way,
        "verifiers hold more sessions than they can": seen.running > 16 * max(1, verifiers) * profile.max_sessions,
    }
    return next((words for words, holds in contradictions.items() if holds), "")


@dataclass(frozen=True, slots=True)
class Demand:
    """Requests a second, and the tokens of each on average."""

    rate: float
    computed: float  # of its prompt
    answer: float
    context: float  # while it is answered


class Forecast:
    """Demand and curves as of late. Demand is what arrives, not what is served: that says nothing of a full cluster."""

    def __init__(self, profile: Profile, goals: Goals) -> None:
        self.acceptance: float | None = None  # of a draft whose forerunners were accepted
        self._profile, self._goals = profile, goals
        self._rate = self._slow_rate = self._backlog = self._recent = 0.0
        self._intervals = 0  # since the load last changed
        self._shape = {each.name: Ema(SHAPE_WEIGHT) for each in fields(Activity)}
        self._slower = Ema(), Ema()

    def add(self, look: Observation) -> None:
        """An interval whose metrics can be true."""
        seen = look.activity
        assert seen is not None
        self._arrived(seen)
        if seen.tokens:
            for name, mean in self._shape.items():
                mean.add(getattr(seen, name))
        if seen.judged >= LEAST_JUDGED:
            share = seen.accepted / seen.judged
            self.acceptance = share if self.acceptance is None else (share + self.acceptance) / 2
        # A gauge can go on counting requests that were aborted: no more wait than have come lately.
        self._recent = (1 - LOAD_WEIGHT) * self._recent + seen.arrived
        # Most of them wait inside verifiers, where they count as running: Little's law tells how many.
        late_s = ratio(seen.first_token_s, seen.started) - self._goals.ttft_ms / 2e3
        self._backlog = min(max(seen.waiting, self._rate * late_s), self._recent)
        self._compare(seen)

    def _arrived(self, seen: Activity) -> None:
        expected = self._rate * seen.seconds
        # Real arrivals scatter more than Poisson's, by about a tenth of their number.
        changed = abs(seen.arrived - expected) > SURPRISE * math.sqrt(1 + expected + (expected / 10) ** 2)
        self._intervals = 1 if changed else self._intervals + 1
        self._rate += max(LOAD_WEIGHT, 1 / self._intervals) * (seen.arrived / seen.seconds - self._rate)
        self._slow_rate += (1 if self._intervals < 1 / LOAD_WEIGHT else SHAPE_WEIGHT) * (self._rate - self._slow_rate)

    def _compare(self, seen: Activity) -> None:
        """What steps and runs took, with what the profile says of them."""
        said = Curves(self._profile)
        if seen.steps and seen.step_s:
            context = self.demand().context * seen.rounds / seen.steps
            self._slower[0].add(seen.step_s / seen.steps / said.step_s(seen.rows / seen.steps, context))
        if seen.draft_runs and seen.verified >= seen.rounds > 0:
            run_s = said.draft_s(seen.verified / seen.rounds, seen.rounds / seen.draft_runs)
            self._slower[1].add(ratio(seen.draft_s / seen.draft_runs, run_s))

    def demand(self) -> Demand:
        """When a verifier that is asked for now will be ready (Brown's linear trend), with what waits worked off."""
        ahead_s, lag_s = self._goals.verifiers.start_s, self._goals.interval_s / SHAPE_WEIGHT
        rate = self._rate + max(0.0, self._rate - self._slow_rate) * ahead_s / lag_s + self._backlog / ahead_s
        mean = Activity(**{name: each.get(0.0) for name, each in self._shape.items()})
        computed = ratio(max(0.0, mean.rows - mean.rounds - mean.verified), mean.started)
        answer = ratio(2 * mean.tokens, mean.started + mean.ended)
        return Demand(rate, computed, answer, max(computed, ratio(mean.prompt_tokens, mean.ended)) + answer / 2)

    def curves(self) -> Curves:
        """The profile's shapes, at the speed and the acceptance that were seen."""
        seen = {} if self.acceptance is None else {"acceptance": (self.acceptance,)}
        return Curves(self._profile.model_copy(update=seen), (self._slower[0].get(1.0), self._slower[1].get(1.0)))
