"""The guardrail state machine: it takes timestamped readings and produces decisions and a ``Steering``.

A rule has one monitor for each target and drafter that it covers:

    phase      condition                     next       event
    watching   the limit is violated         fired      fired: the action takes effect
    fired      reprobe_s have passed         probing    probing: the action is lifted and the signal measured again
    probing    the limit is violated again   fired      confirmed
    probing    the signal is within it       watching   recovered

``attribution`` says which monitor a round counts for. A dry run reports decisions without applying them. Actions change
only the speed of generation, never the tokens. Replicas act as one by merging what the others ``export`` (``state``).
"""

import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace

from paceline.speculation.guardrails.attribution import DRAFT_SIGNALS, WHOLE_SESSIONS, attribute
from paceline.speculation.guardrails.detectors import Detector, make_detector
from paceline.speculation.guardrails.readings import Reading
from paceline.speculation.guardrails.rules import Rule, RuleBook
from paceline.speculation.guardrails.state import (
    MonitorState,
    Outcome,
    Phase,
    RuleState,
    Transition,
    TrialState,
    canary_key,
    rule_key,
)
from paceline.speculation.guardrails.trial import Trial, VersionTrial
from paceline.speculation.steering import ANY, CanaryStatus, FiredRule, Restriction, Scope, Steering, VersionOffer

_SESSION_SIGNALS = DRAFT_SIGNALS | {"tokens_per_round"}  # Their detectors may follow each session until it ends.
_VERIFIER_SIGNALS = frozenset({"error_rate", "latency"})  # A verifier alone can violate these.


@dataclass(frozen=True, slots=True)
class GuardrailDecision:
    """A state change of a rule or canary. Field names are keys of audit records and webhook alerts."""

    rule: str
    event: str  # fired, probing, confirmed, recovered; promoted, rolled_back; loaded, refused, unmatched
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
    last: Transition

    def enter(self, transition: Transition) -> None:
        if transition.phase != self.last.phase:
            self.detector.reset(suspect=transition.phase != "watching")
        self.last = transition


class Guardrails:
    """One replica's guardrails. ``steering`` may have changed whenever a method returns decisions.

    ``replica`` must differ between processes that share state, and times must come from a clock that they share.
    """

    def __init__(self, replica: str = "") -> None:
        self.book = RuleBook()
        self.label = self.book.label
        self.version_trial: VersionTrial | None = None  # Its state is shared through the learner's folder.
        self._versions: tuple[VersionOffer, ...] = ()
        self._replica = replica
        self._rules: dict[str, Rule] = {}  # By state key.
        self._trials: dict[str, Trial] = {}  # By state key.
        self._monitors: dict[tuple[str, str, str], _Monitor] = {}  # By rule, target and drafter.

    def load(self, book: RuleBook) -> list[GuardrailDecision]:
        """Switch to a rule book. Unchanged rules and canaries keep their state."""
        self.book = book
        self.label = book.label
        self._rules = {rule_key(rule): rule for rule in book.rules}
        self._monitors = {key: monitor for key, monitor in self._monitors.items() if monitor.rule in book.rules}
        canaries = {canary_key(canary, book): canary for canary in book.canaries}
        self._trials = {
            key: self._trials.get(key) or Trial(canary, self._replica, dry_run=book.dry_run)
            for key, canary in canaries.items()
        }
        message = f"{self.label}: rules {len(book.rules)}, canaries {len(book.canaries)}"
        return [GuardrailDecision("guardrails", "loaded", Scope(), message, self.label, book.dry_run)]

    def offer(self, versions: tuple[VersionOffer, ...], canary: VersionOffer | None, share: float) -> None:
        """Switch to the learner's versions, of which ``canary`` is on trial."""
        self._versions, trial = versions, self.version_trial
        if trial is None or (trial.offer, trial.canary.share) != (canary, share):
            self.version_trial = None if canary is None else VersionTrial(canary, share, self._replica)

    def _all_trials(self) -> Iterator[Trial]:
        yield from self._trials.values()
        if self.version_trial is not None:
            yield self.version_trial

    @property
    def steering(self) -> Steering:
        restrictions = tuple(
            Restriction(
                monitor.scope, monitor.rule.k or 0, monitor.rule.instead, monitor.rule.drafter in WHOLE_SESSIONS
            )
            for monitor in self._monitors.values()
            if monitor.last.phase == "fired"
            and monitor.rule.action in {"cap_k", "other_drafter", "off"}
            and not self._dry(monitor.rule)
        )
        return Steering(restrictions, tuple(trial.split for trial in self._all_trials()), self._versions)

    def drifted(self, session: Scope, proposer: str) -> bool:
        """Return whether a draft-signal rule on this proposer covers the session, has fired and has not recovered."""
        return any(
            monitor.rule.signal in DRAFT_SIGNALS and monitor.scope.covers(replace(session, drafter=proposer))
            for monitor in self._monitors.values()
            if monitor.last.phase != "watching"
        )

    def fired_rules(self) -> tuple[FiredRule, ...]:
        return tuple(
            FiredRule(monitor.rule.name, last.phase, monitor.scope, last.message, self._dry(monitor.rule))
            for _, monitor in sorted(self._monitors.items())
            if (last := monitor.last).phase != "watching"
        )

    def idle_rules(self) -> set[str]:
        """Return the names of the rules for which no round or response has counted."""
        return {rule.name for rule in self.book.rules} - {name for name, _, _ in self._monitors}

    def unmatched(self, drafters: Collection[str], tenants: Collection[str]) -> Iterator[GuardrailDecision]:
        """Report each rule that names a drafter or a tenant other than these, a canary or a learned version."""
        on_trial = (model for canary in self.book.canaries for model in (canary.candidate, canary.incumbent))
        known = {ANY, "", *drafters, *on_trial, *(offer.model_id for offer in self._versions)}
        for rule in self.book.rules:
            problems = [
                f"no worker offers the drafter {name}" for name in (rule.drafter, rule.instead) if name not in known
            ]
            if rule.tenant != ANY and rule.tenant not in tenants:
                problems.append(f"no API key has the tenant {rule.tenant}")
            if problems:
                yield GuardrailDecision(rule.name, "unmatched", Scope(), "; ".join(problems), self.label)

    def canaries(self) -> tuple[CanaryStatus, ...]:
        return tuple(map(self._canary_status, self._trials.values()))

    def add(self, reading: Reading, now: float) -> list[GuardrailDecision]:
        """Process a finished round or response. Time advances only here, because probing needs traffic."""
        decisions = []
        for monitor in self._monitors.values():
            last, reprobe_s = monitor.last, monitor.rule.reprobe_s
            if last.phase == "fired" and now >= last.time + reprobe_s:
                # Dated when it was due, so that it never supersedes the result of another replica's earlier probe.
                monitor.enter(Transition(time=last.time + reprobe_s, phase="probing", message=last.message))
                decisions.append(self._decision(monitor, "probing", f"{reprobe_s:g} s have passed"))
        for trial in self._all_trials():
            if (verdict := trial.add(reading)) is not None:
                outcome = Outcome(event="rolled_back" if verdict.bad else "promoted", message=verdict.message)
                trial.settle(outcome)
                decisions.append(self._canary_decision(trial, outcome, dry_run=trial.dry_run))
        for rule in self.book.rules:
            for monitor in self._monitors_of(rule, reading):
                decisions += self._evaluate(monitor, reading, now)
        return decisions

    def export(self, now: float) -> dict[str, bytes]:
        """Return the entry of each rule and canary by key. Replicas that know the same return the same bytes."""
        states: dict[str, RuleState | TrialState] = {key: trial.export() for key, trial in self._trials.items()}
        for key, rule in self._rules.items():
            monitors = tuple(
                MonitorState(model=model, drafter=drafter, last=monitor.last, evidence=monitor.detector.export(now))
                for (name, model, drafter), monitor in sorted(self._monitors.items())
                if name == rule.name
            )
            states[key] = RuleState(monitors=monitors)
        return {key: state.model_dump_json().encode() for key, state in states.items()}

    def merge(self, key: str, entry: bytes, now: float) -> list[GuardrailDecision]:
        """Merge an exported entry, and return the decisions adopted from it. Raises ValueError if it is malformed."""
        decisions = []
        if (trial := self._trials.get(key)) is not None:
            before = trial.outcome and trial.outcome.event
            trial.merge(TrialState.model_validate_json(entry))
            if trial.outcome is not None and trial.outcome.event != before:
                decisions.append(self._canary_decision(trial, trial.outcome, dry_run=self.book.dry_run))
        elif (rule := self._rules.get(key)) is not None:
            for state in RuleState.model_validate_json(entry).monitors:
                monitor, theirs = self._monitor(rule, state.model, state.drafter), state.last
                monitor.detector.merge(state.evidence, now)
                ours = monitor.last
                if (theirs.time, theirs.phase, theirs.message) > (ours.time, ours.phase, ours.message):
                    monitor.enter(theirs)
                    if theirs.phase != ours.phase:
                        event = "recovered" if theirs.phase == "watching" else theirs.phase
                        decisions.append(self._decision(monitor, event, theirs.message))
        return decisions

    def _monitors_of(self, rule: Rule, reading: Reading) -> list[_Monitor]:
        """Return the rule's monitors that the reading concerns."""
        scope = reading.scope
        if rule.tenant not in (ANY, scope.tenant) or rule.domain not in (ANY, scope.domain):
            return []
        if reading.failed is not None and rule.signal in _SESSION_SIGNALS:  # Several models may have drafted for it.
            return [monitor for monitor in self._monitors.values() if monitor.rule.name == rule.name]
        drafter = attribute(rule, reading)
        return [self._monitor(rule, scope.model, drafter)] if drafter else []

    def _monitor(self, rule: Rule, model: str, drafter: str) -> _Monitor:
        key = rule.name, model, drafter
        if key not in self._monitors:
            scope = Scope(drafter, model, rule.tenant, rule.domain)
            self._monitors[key] = _Monitor(rule, scope, make_detector(rule, self._replica), Transition())
        return self._monitors[key]

    def _evaluate(self, monitor: _Monitor, reading: Reading, now: float) -> Iterator[GuardrailDecision]:
        rule, before = monitor.rule, monitor.last
        finding = monitor.detector.add(reading, now)
        if finding is None or before.phase == "fired" or (before.phase == "watching" and not finding.bad):
            return
        phase: Phase = "fired" if finding.bad else "watching"
        message = f"{finding.message}; {rule.action}" if finding.bad else finding.message
        time = max(now, math.nextafter(before.time, math.inf))  # Another replica's clock may be ahead.
        monitor.enter(Transition(time=time, phase=phase, message=message))
        event = "recovered" if not finding.bad else "fired" if before.phase == "watching" else "confirmed"
        yield self._decision(monitor, event, message)
        if finding.bad and rule.action == "roll_back":
            yield from self._roll_back(monitor)

    def _roll_back(self, monitor: _Monitor) -> Iterator[GuardrailDecision]:
        rule = monitor.rule
        for trial in self._all_trials():
            covered = trial.split.share and monitor.scope.drafter in (ANY, trial.canary.candidate)
            if covered and (rule.signal not in _VERIFIER_SIGNALS or trial.is_to_blame(rule)):
                outcome = Outcome(event="rolled_back", message=f"by the rule {rule.name}")
                if not self._dry(rule):
                    trial.settle(outcome)
                yield self._canary_decision(trial, outcome, dry_run=self._dry(rule))

    def _dry(self, rule: Rule) -> bool:
        return rule.dry_run or self.book.dry_run

    def _decision(self, monitor: _Monitor, event: str, message: str) -> GuardrailDecision:
        return GuardrailDecision(monitor.rule.name, event, monitor.scope, message, self.label, self._dry(monitor.rule))

    def _canary_decision(self, trial: Trial, outcome: Outcome, *, dry_run: bool) -> GuardrailDecision:
        scope = Scope(trial.canary.candidate)
        return GuardrailDecision("canary", outcome.event, scope, outcome.message, self.label, dry_run)

    def _canary_status(self, trial: Trial) -> CanaryStatus:
        if trial.outcome is not None:
            state, message = str(trial.outcome.event), trial.outcome.message
        elif trial.running:
            state, message = "running", trial.summary()
        else:
            state, message = "fixed", "the share is set in the file"
        split = trial.split
        return CanaryStatus(split.candidate, split.incumbent, state, split.share, message, self.book.dry_run)
