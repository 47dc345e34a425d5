"""Canary trial: decide from served sessions whether a candidate drafter is better than the incumbent.

Each session contributes its tokens per round (including rounds without drafts; this is τ if K is fixed) and its tokens
per second. Testing after every session would invalidate ordinary confidence intervals, so this uses asymptotic
confidence sequences (Waudby-Smith et al., arXiv 2103.06476, theorem 2.2), which hold at all times simultaneously.

The candidate is promoted if it yields more tokens per round and is not shown to be slower. It is rolled back if it
yields fewer, is slower, or is not better after ``max_sessions``. The sessions of all replicas count together.
"""

import math
from collections import deque
from typing import NamedTuple

from paceline.common.types.workers import AUTO, FALLBACK
from paceline.speculation.guardrails.readings import Finding, Reading
from paceline.speculation.guardrails.rules import Canary, Rule
from paceline.speculation.guardrails.state import Arm, Outcome, Sample, TrialState
from paceline.speculation.steering import ANY, CanarySplit, VersionOffer

MIN_SESSION_ROUNDS = 4  # Shorter sessions are ignored.
RHO_SQUARED = 0.1  # ρ² of the theorem: intervals are tightest at about a hundred sessions
RECENT_SESSIONS = 200  # Compared when a rule on errors or latency fires.
BLAME_P_VALUE = 1e-4
MAX_REPLICAS = 256  # Each restart adds one. Those with the fewest sessions are dropped.


class _Ended(NamedTuple):
    on_candidate: bool
    failed: bool
    ms_per_token: float


class _Interval(NamedTuple):
    low: float
    high: float


def _difference(new: Sample, old: Sample, alpha: float) -> _Interval:
    """Return the confidence sequence's present interval for the difference of the means."""
    standard_error = math.sqrt(_variance_of_mean(new) + _variance_of_mean(old))
    time = RHO_SQUARED * min(new.count, old.count)
    # This takes the place of the normal quantile, and grows slowly with the number of tests.
    multiplier = math.sqrt(2 * (time + 1) / time * math.log(math.sqrt(time + 1) / alpha))
    radius = standard_error * multiplier
    difference = new.mean - old.mean
    return _Interval(difference - radius, difference + radius)


def _variance_of_mean(sample: Sample) -> float:
    return sample.squares / (sample.count - 1) / sample.count


def _describe(name: str, new: Sample, old: Sample, difference: _Interval) -> str:
    return f"{name} {new.mean:.3g} vs {old.mean:.3g}, difference [{difference.low:+.3g}, {difference.high:+.3g}]"


def _breaks(rule: Rule, ended: _Ended) -> bool:
    if rule.signal == "error_rate":
        return ended.failed
    return ended.ms_per_token > rule.limit


def _num_sessions(arms: tuple[Arm, Arm]) -> int:
    return sum(arm.tau.count for arm in arms)


class Trial:
    """``split`` is the traffic split in effect. At 0 or 1, only a new file or a roll_back rule changes it."""

    def __init__(self, canary: Canary, replica: str, *, dry_run: bool) -> None:
        self.canary = canary
        self.split = CanarySplit(canary.candidate, canary.incumbent, canary.share)
        self.outcome: Outcome | None = None
        self._replica = replica
        self.dry_run = dry_run
        self._arms: dict[str, tuple[Arm, Arm]] = {}  # By replica.
        self._sessions: dict[str, tuple[int, int, float]] = {}  # Running sessions: rounds, tokens, seconds.
        self._recent: deque[_Ended] = deque(maxlen=RECENT_SESSIONS)

    @property
    def running(self) -> bool:
        return self.outcome is None and 0 < self.canary.share < 1

    def totals(self) -> tuple[Arm, Arm]:
        """Return the candidate's and the incumbent's sessions on all replicas."""
        arms = self._arms.values()
        candidate = sum((new for new, _ in arms), Arm())
        incumbent = sum((old for _, old in arms), Arm())
        return candidate, incumbent

    def summary(self) -> str:
        new, old = self.totals()
        return f"τ {new.tau.mean:.3g} vs {old.tau.mean:.3g}; from {new.tau.count} and {old.tau.count} sessions"

    def add(self, reading: Reading) -> Finding | None:
        """Return the trial's result once it is decided; ``bad`` means that the candidate lost."""
        rounds, tokens, seconds = self._sessions.pop(reading.session, (0, 0, 0.0))
        if not self.running or not reading.session:
            return None
        if reading.failed is None:
            if reading.seconds:  # The first round is not timed.
                self._sessions[reading.session] = rounds + 1, tokens + reading.tokens, seconds + reading.seconds
            return None
        on_candidate = self.split.deprioritised(reading.session) == self.canary.incumbent
        ms_per_token = 1e3 * seconds / max(1, tokens)
        self._recent.append(_Ended(on_candidate, reading.failed, ms_per_token))
        if reading.failed or rounds < MIN_SESSION_ROUNDS:
            return None
        if not self._is_in_arm(reading, on_candidate=on_candidate):
            return None
        tau = Sample(count=1, mean=tokens / rounds)
        speed = Sample(count=1, mean=tokens / seconds)
        session = Arm(tau=tau, speed=speed)
        new, old = self._arms.get(self._replica, (Arm(), Arm()))
        if on_candidate:
            self._arms[self._replica] = (new + session, old)
        else:
            self._arms[self._replica] = (new, old + session)
        return self._verdict()

    def is_to_blame(self, rule: Rule) -> bool:
        """Return whether the candidate's recent sessions break a rule on errors or latency more often than the others.

        Sessions are assigned at random, so a failing or overloaded verifier affects both arms alike. This is Fisher's
        exact test. Once the trial has ended there is nothing to compare with, and the candidate is not blamed.
        """
        if not self.running:
            return False
        bad = [ended for ended in self._recent if _breaks(rule, ended)]
        num_good = len(self._recent) - len(bad)
        num_on_candidate = sum(ended.on_candidate for ended in self._recent)
        num_bad_on_candidate = sum(ended.on_candidate for ended in bad)
        # Count the assignments of sessions that would give the candidate at least as many bad ones.
        as_extreme = sum(
            math.comb(len(bad), count) * math.comb(num_good, num_on_candidate - count)
            for count in range(num_bad_on_candidate, num_on_candidate + 1)
        )
        p_value = as_extreme / math.comb(len(self._recent), num_on_candidate)
        return p_value < BLAME_P_VALUE

    def settle(self, outcome: Outcome) -> None:
        self.outcome = outcome
        if not self.dry_run:
            share = 1.0 if outcome.event == "promoted" else 0.0
            self.split = CanarySplit(self.canary.candidate, self.canary.incumbent, share)

    def export(self) -> TrialState:
        return TrialState(outcome=self.outcome, arms=dict(sorted(self._arms.items())))

    def merge(self, state: TrialState) -> None:
        for replica, arms in state.arms.items():
            known = self._arms.get(replica, arms)
            self._arms[replica] = max(known, arms, key=_num_sessions)  # counts only grow, so this is the newer
        ranked = sorted(self._arms, key=lambda name: (name == self._replica, _num_sessions(self._arms[name]), name))
        for replica in ranked[:-MAX_REPLICAS]:
            del self._arms[replica]
        outcomes = [outcome for outcome in (self.outcome, state.outcome) if outcome is not None]
        if outcomes:
            # A rollback wins. The message breaks ties, so that all replicas choose the same outcome.
            self.settle(max(outcomes, key=lambda outcome: (outcome.event == "rolled_back", outcome.message)))

    def _verdict(self) -> Finding | None:
        canary = self.canary
        new, old = self.totals()
        if min(new.tau.count, old.tau.count) < canary.min_sessions:
            return None
        tau = _difference(new.tau, old.tau, canary.alpha)
        speed = _difference(new.speed, old.speed, canary.alpha)
        better, worse = self._compare(tau, speed)
        if not (worse or better or new.tau.count >= canary.max_sessions):
            return None
        tau_summary = _describe("τ", new.tau, old.tau, tau)
        speed_summary = _describe("tokens/s", new.speed, old.speed, speed)
        message = f"{tau_summary}; {speed_summary}; from {new.tau.count} and {old.tau.count} sessions"
        return Finding(worse or not better, message)

    def _is_in_arm(self, reading: Reading, *, on_candidate: bool) -> bool:
        assigned = self.canary.candidate if on_candidate else self.canary.incumbent
        return reading.scope.drafter == assigned

    def _compare(self, tau: _Interval, speed: _Interval) -> tuple[bool, bool]:
        """Return whether the intervals of the differences show the candidate to be better, and to be worse."""
        better = tau.low > 0
        worse = tau.high < 0 or speed.high < 0
        return better, worse


class VersionTrial(Trial):
    """Tries a learned version against whatever else drafts for its tenants.

    That may be a draft model, whose rounds are longer but slower, so speed decides. Speed also varies with load, so a
    significant difference in τ is enough if the speed differs in the same direction.
    """

    def __init__(self, offer: VersionOffer, share: float, replica: str) -> None:
        super().__init__(Canary(candidate=offer.model_id, incumbent=ANY, share=share), replica, dry_run=False)
        self.offer = offer
        self._replaced = {AUTO, FALLBACK}  # drafter names; that of its own kind joins once it has served under it

    def _is_in_arm(self, reading: Reading, *, on_candidate: bool) -> bool:
        used_it = reading.scope.drafter == self.canary.candidate
        if used_it:
            self._replaced.add(reading.drafter)
        could_use_it = self.offer.covers(reading.scope) and reading.drafter in self._replaced
        return could_use_it and on_candidate == used_it

    def _compare(self, tau: _Interval, speed: _Interval) -> tuple[bool, bool]:
        is_faster = speed.low + speed.high > 0  # by the estimate, which is the interval's middle
        better = speed.low > 0 or (tau.low > 0 and is_faster)
        worse = speed.high < 0 or (tau.high < 0 and not is_faster)
        return better, worse
