"""The guardrail state machine: it takes timestamped readings and produces decisions and a ``Steering``.

A rule has one monitor for each target and drafter that it covers:

    state      condition                     next       event
    WATCHING   the limit is violated         TRIPPED    fired: the action takes effect
    TRIPPED    reprobe_s have passed         PROBING    probing: the action is lifted and the signal measured again
    PROBING    the limit is violated again   TRIPPED    confirmed
    PROBING    the signal is within it       WATCHING   recovered

Draft signals are attributed to the proposing model; the others aggregate all sessions in the rule's scope. A dry run
reports decisions without applying them. Actions change only the speed of generation, never the tokens.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import Enum, auto

from paceline.guardrails.detectors import Detector, Reading, make_detector
from paceline.guardrails.rules import Rule, RuleBook
from paceline.guardrails.trial import Trial
from paceline.rounds.steering import ANY, Restriction, Scope, Steering

_DRAFT_SIGNALS = frozenset({"acceptance", "drift", "calibration"})


class _State(Enum):
    WATCHING = auto()
    TRIPPED = auto()
    PROBING = auto()


@dataclass(frozen=True, slots=True)
class GuardrailDecision:
    """A state change of a rule or canary. Field names are keys of audit records and webhook alerts."""

    rule: str
    event: str  # fired, probing, confirmed, recovered; promoted, rolled_back; loaded
    scope: Scope
    words: str
    guardrails: str  # The rule book's label.
    dry_run: bool = False

    def __str__(self) -> str:
        suffix = "" if self.scope.drafter == ANY else f" for {self.scope.drafter}"
        return f"{self.rule} {self.event}{suffix}{' (dry run)' * self.dry_run}: {self.words}"


@dataclass(slots=True)
class _Monitor:
    rule: Rule
    scope: Scope
    detector: Detector
    state: _State = _State.WATCHING
    probe_at: float = 0.0


class Guardrails:
    """One router's guardrails. ``steering`` may have changed whenever a method returns decisions."""

    def __init__(self) -> None:
        self.book = RuleBook()
        self.label = self.book.label
        self._monitors: dict[tuple[str, str, str], _Monitor] = {}  # By rule, target and drafter.
        self._trials: list[Trial] = []

    def load(self, book: RuleBook) -> list[GuardrailDecision]:
        """Switch to another rule book. Unchanged rules and canaries keep their state."""
        if book == self.book:
            return []
        trials = {trial.canary: trial for trial in self._trials if book.dry_run == self.book.dry_run}
        self.book = book
        self.label = book.label
        self._monitors = {key: monitor for key, monitor in self._monitors.items() if monitor.rule in book.rules}
        self._trials = [trials[canary] if canary in trials else Trial(canary) for canary in book.canaries]
        message = f"{self.label}: rules {len(book.rules)}, canaries {len(book.canaries)}"
        return [GuardrailDecision("guardrails", "loaded", Scope(), message, self.label, book.dry_run)]

    @property
    def steering(self) -> Steering:
        tripped = [
            monitor
            for monitor in self._monitors.values()
            if monitor.state is _State.TRIPPED and not self._dry(monitor.rule)
        ]
        limiting = (monitor for monitor in tripped if monitor.rule.action in {"cap_k", "other_drafter", "off"})
        restrictions = tuple(
            Restriction(monitor.scope, monitor.rule.k or 0, monitor.rule.instead) for monitor in limiting
        )
        return Steering(restrictions, tuple(trial.split for trial in self._trials))

    def drifted(self, session: Scope) -> bool:
        """Return whether a draft-signal rule that covers this session has fired and not yet recovered."""
        unhealthy = (monitor for monitor in self._monitors.values() if monitor.state is not _State.WATCHING)
        return any(monitor.rule.signal in _DRAFT_SIGNALS and monitor.scope.covers(session) for monitor in unhealthy)

    def add(self, reading: Reading, now: float) -> list[GuardrailDecision]:
        """Process a finished round or response. Time advances only here, because probing needs traffic."""
        decisions = []
        for monitor in self._monitors.values():
            if monitor.state is _State.TRIPPED and now >= monitor.probe_at:
                monitor.state = _State.PROBING
                monitor.detector.reset()
                decisions.append(self._decision(monitor, "probing", f"{monitor.rule.reprobe_s:g} s have passed"))
        for rule in self.book.rules:
            if (found := self._monitor(rule, reading)) is not None:
                decisions += self._evaluate(found, reading, now)
        for trial in self._trials:
            if (verdict := trial.add(reading)) is not None:
                decisions.append(
                    self._settle(trial, verdict.message, promoted=not verdict.bad, dry_run=self.book.dry_run)
                )
        return decisions

    def _monitor(self, rule: Rule, reading: Reading) -> _Monitor | None:
        """Return the rule's monitor for this reading, or None if it is outside the rule's scope."""
        scope, is_draft_signal = reading.scope, rule.signal in _DRAFT_SIGNALS
        if rule.tenant not in (ANY, scope.tenant) or rule.domain not in (ANY, scope.domain):
            return None
        drafter = reading.proposer if is_draft_signal else ANY if rule.drafter == ANY else scope.drafter
        if not drafter or rule.drafter not in (ANY, drafter, reading.drafter):
            return None
        key = rule.name, scope.model, drafter
        if key not in self._monitors:
            self._monitors[key] = _Monitor(
                rule, Scope(drafter, scope.model, rule.tenant, rule.domain), make_detector(rule)
            )
        return self._monitors[key]

    def _evaluate(self, monitor: _Monitor, reading: Reading, now: float) -> Iterator[GuardrailDecision]:
        rule = monitor.rule
        before = monitor.state
        finding = monitor.detector.add(reading, now)
        if finding is None or before is _State.TRIPPED:
            return
        monitor.state = _State.TRIPPED if finding.bad else _State.WATCHING
        monitor.probe_at = now + rule.reprobe_s
        if finding.bad:
            yield self._decision(
                monitor, "fired" if before is _State.WATCHING else "confirmed", f"{finding.message}; {rule.action}"
            )
            for trial in self._trials if rule.action == "roll_back" else ():
                if trial.split.share and monitor.scope.drafter in (ANY, trial.canary.candidate):
                    yield self._settle(trial, f"by the rule {rule.name}", promoted=False, dry_run=self._dry(rule))
        elif before is _State.PROBING:
            yield self._decision(monitor, "recovered", finding.message)

    def _settle(self, trial: Trial, message: str, *, promoted: bool, dry_run: bool) -> GuardrailDecision:
        if not dry_run:
            trial.split = replace(trial.split, share=float(promoted))
            trial.finished = True
        event = "promoted" if promoted else "rolled_back"
        return GuardrailDecision("canary", event, Scope(trial.canary.candidate), message, self.label, dry_run)

    def _dry(self, rule: Rule) -> bool:
        return rule.dry_run or self.book.dry_run

    def _decision(self, monitor: _Monitor, event: str, message: str) -> GuardrailDecision:
        return GuardrailDecision(monitor.rule.name, event, monitor.scope, message, self.label, self._dry(monitor.rule))
