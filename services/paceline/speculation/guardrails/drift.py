"""Detects a drop in the acceptance rate of a round's first draft token, with Page's CUSUM test (Biometrika 41, 1954).

Some text is much harder to predict than other text, so a session's rounds are not independent. Each session is
modelled as having its own rate, drawn from a beta distribution whose mean and spread are learnt as the baseline. The
test accumulates the log likelihood ratio of "the mean is ``limit`` times the baseline" to "it is the baseline". Under
this model one long, hard session is weak evidence and many are strong. A session's contribution is also capped,
because real traffic has heavier tails than the model and a caller may send unpredictable text on purpose.
"""

import math
from dataclasses import dataclass
from functools import reduce

from paceline.speculation.guardrails.readings import Finding, Reading
from paceline.speculation.guardrails.rules import Rule
from paceline.speculation.guardrails.state import Baseline, Evidence, Total

ALARM_THRESHOLD = 22.0  # On the log likelihood ratio.
MIN_ALARM_SESSIONS = 3  # An alarm takes this many sessions over (1 - limit)², as a smaller drop needs a larger sample.
MIN_CORRELATION, MAX_CORRELATION = 0.08, 0.5  # Between two rounds of a session.
BASELINE_SESSIONS = 10_000  # The baseline's memory. It is long, so that a slow decline is not learnt as normal.
MAX_SESSIONS = 4096
MAX_BASELINES = 256  # Each restart of a replica adds one.
MAX_MERGED_STEP = ALARM_THRESHOLD / 4  # So that the backlog after a Redis outage cannot decide the test by itself.
PEER_EXPIRY_S = 3600.0


@dataclass(slots=True)
class _Session:
    rounds: int = 0
    hits: int = 0


class DriftDetector:
    """While probing, this is Wald's sequential test, starting half-way to the alarm."""

    def __init__(self, rule: Rule, replica: str) -> None:
        self._rule = rule
        self._replica = replica
        self._session_cap = ALARM_THRESHOLD * (1 - rule.limit) ** 2 / MIN_ALARM_SESSIONS
        self._sessions: dict[str, _Session] = {}
        self._total = self._updated_at = 0.0  # Of this replica's steps, which the other replicas add to their sums.
        self._peers: dict[str, Total] = {}
        self._own = self._others = _NO_SESSIONS  # The baseline is learnt from the sessions of all replicas.
        self._peer_baselines: dict[str, Baseline] = {}
        self._pending: Baseline = _NO_SESSIONS
        self._fit()
        self.reset(suspect=False)

    def add(self, reading: Reading, now: float) -> Finding | None:
        if reading.failed is not None:
            if (ended := self._sessions.pop(reading.session, None)) is not None:
                self._pending = _combine(self._pending, _baseline_of(ended, now))
            return None
        if not reading.verified:
            return None
        if (session := self._sessions.get(reading.session)) is None:
            session = self._sessions[reading.session] = _Session()
            _drop_oldest(self._sessions)
        hit = reading.accepted > 0
        if self._baseline.rounds >= self._rule.window:
            self._accumulate(reading.session, self._log_ratio(session, hit=hit))
            self._updated_at = now
        session.rounds += 1
        session.hits += hit
        self._rounds += 1
        self._hits += hit
        if 0 < self._sum < ALARM_THRESHOLD:
            return None
        rate = self._baseline.mean
        message = f"{self._hits} of {self._rounds} first draft tokens were accepted; the baseline is {rate:.0%}"
        if self._sum > 0:
            return Finding(True, message)
        if self._pending.sessions:  # Only sessions that turned out not to be drift enter the baseline.
            self._own = _combine(self._own, self._pending)
            self._fit()
        self.reset(suspect=False)
        return Finding(False, message)

    def reset(self, *, suspect: bool) -> None:
        self._sum = ALARM_THRESHOLD / 2 if suspect else 0.0
        # The rest count from when the sum was last reset.
        self._rounds = self._hits = 0
        self._contributions: dict[str, float] = {}
        self._pending = _NO_SESSIONS

    def export(self, now: float) -> Evidence:
        totals = self._peers | {self._replica: Total(time=self._updated_at, value=self._total)}
        recent = {replica: total for replica, total in sorted(totals.items()) if total.time > now - PEER_EXPIRY_S}
        return Evidence(baselines=_newest(self._peer_baselines | {self._replica: self._own}), log_ratios=recent)

    def merge(self, evidence: Evidence, now: float) -> None:
        baselines = self._peer_baselines | {self._replica: self._own}
        for replica, baseline in evidence.baselines.items():
            if baseline.rounds > baselines.get(replica, _NO_SESSIONS).rounds:
                baselines[replica] = baseline
        self._peer_baselines = _newest(baselines)
        self._peer_baselines.pop(self._replica, None)
        self._others = reduce(_combine, self._peer_baselines.values(), _NO_SESSIONS)
        self._fit()
        for replica, total in evidence.log_ratios.items():
            known = self._peers.setdefault(replica, total)
            if replica != self._replica and total.time > known.time:
                step = max(-MAX_MERGED_STEP, min(MAX_MERGED_STEP, total.value - known.value))
                self._sum = max(0.0, self._sum + step)
                self._peers[replica] = total
        self._peers = {replica: total for replica, total in self._peers.items() if total.time > now - PEER_EXPIRY_S}

    def _log_ratio(self, session: _Session, *, hit: bool) -> float:
        """Compare the two hypotheses' probabilities of this round, given the session's earlier rounds."""
        healthy = self._prior_hits + session.hits
        drifted = self._prior_hits * self._rule.limit + session.hits
        rounds = self._prior_rounds + session.rounds
        return math.log(drifted / healthy if hit else (rounds - drifted) / (rounds - healthy))

    def _accumulate(self, session_id: str, log_ratio: float) -> None:
        before = self._contributions.pop(session_id, 0.0)
        after = self._contributions[session_id] = min(before + log_ratio, self._session_cap)
        _drop_oldest(self._contributions)
        self._sum += after - before
        self._total += after - before

    def _fit(self) -> None:
        """Fit the beta distribution by its moments. Its mean is lowered by a standard error while it is uncertain."""
        baseline = self._baseline = _combine(self._others, self._own)
        variance = max(0.0, baseline.mean_square - baseline.mean**2)
        mean = min(0.99, max(0.01, baseline.mean - math.sqrt(variance / max(1, baseline.sessions))))
        relative = variance / max(0.01, baseline.mean * (1 - baseline.mean))
        correlation = (relative - baseline.mean_inverse_rounds) / max(0.01, 1 - baseline.mean_inverse_rounds)
        self._prior_rounds = 1 / min(MAX_CORRELATION, max(MIN_CORRELATION, correlation)) - 1
        self._prior_hits = mean * self._prior_rounds


_NO_SESSIONS = Baseline()


def _drop_oldest(sessions: dict[str, _Session] | dict[str, float]) -> None:
    if len(sessions) > MAX_SESSIONS:
        del sessions[next(iter(sessions))]


def _newest(baselines: dict[str, Baseline]) -> dict[str, Baseline]:
    """Keep the replicas that were updated last, as many as fill the baseline's memory."""
    kept, sessions = {}, 0
    for replica in sorted(baselines, key=lambda name: (baselines[name].time, name), reverse=True)[:MAX_BASELINES]:
        if baselines[replica].sessions and sessions < BASELINE_SESSIONS:
            kept[replica] = baselines[replica]
            sessions += baselines[replica].sessions
    return kept


def _baseline_of(session: _Session, now: float) -> Baseline:
    """A session's weight is its effective number of independent rounds."""
    rounds, rate = session.rounds, session.hits / session.rounds
    weight = rounds / (1 + MIN_CORRELATION * (rounds - 1))
    return Baseline(
        time=now,
        sessions=1,
        rounds=rounds,
        weight=weight,
        mean=rate,
        mean_square=rate**2,
        mean_inverse_rounds=1 / rounds,
    )


def _combine(old: Baseline, new: Baseline) -> Baseline:
    if not new.weight or not new.sessions:
        return old
    sessions = old.sessions + new.sessions
    weight = old.weight + new.weight
    share = new.weight / weight
    return Baseline(
        time=max(old.time, new.time),
        sessions=min(sessions, BASELINE_SESSIONS),
        rounds=old.rounds + new.rounds,
        weight=weight * min(1.0, BASELINE_SESSIONS / sessions),
        mean=old.mean + share * (new.mean - old.mean),
        mean_square=old.mean_square + share * (new.mean_square - old.mean_square),
        mean_inverse_rounds=old.mean_inverse_rounds + share * (new.mean_inverse_rounds - old.mean_inverse_rounds),
    )
