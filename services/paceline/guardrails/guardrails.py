"""Guardrails at work: readings go in, with the time; rulings and a ``Steering`` come out.

A rule has a watch for each target and drafter that it covers:

    in         when                          to         and
    WATCHING   its signal passes the limit   TRIPPED    fired: the action is in force
    TRIPPED    reprobe_s have passed         PROBING    probing: the action is lifted, and the signal measured anew
    PROBING    it passes the limit again     TRIPPED    confirmed
    PROBING    it is within the limit        WATCHING   recovered

Signals of drafts are of whoever proposed them. The others are of all sessions in the rule's scope together. In a dry
run all of this is told, and nothing is in force. Whatever is done changes how fast tokens come, never which.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import Enum, auto

from paceline.guardrails.detectors import Detector, Reading, detector_of
from paceline.guardrails.rules import Rule, RuleBook
from paceline.guardrails.trial import Trial
from paceline.rounds.steering import ANY, Restriction, Scope, Steering

_OF_DRAFTS = frozenset({"acceptance", "drift", "calibration"})


class _State(Enum):
    WATCHING = auto()
    TRIPPED = auto()
    PROBING = auto()


@dataclass(frozen=True, slots=True)
class Ruling:
    """A decision."""

    rule: str
    event: str  # fired, probing, confirmed, recovered; promoted, rolled_back; loaded
    scope: Scope
    words: str
    guardrails: str  # version and hash
    dry_run: bool = False

    def __str__(self) -> str:
        who = "" if self.scope.drafter == ANY else f" for {self.scope.drafter}"
        return f"{self.rule} {self.event}{who}{' (dry run)' * self.dry_run}: {self.words}"


@dataclass(slots=True)
class _Watch:
    rule: Rule
    scope: Scope
    detector: Detector
    state: _State = _State.WATCHING
    until: float = 0.0


class Guardrails:
    """Of one router. ``steering`` may have changed whenever rulings come out."""

    def __init__(self) -> None:
        self.book = RuleBook()
        self.label = self.book.label
        self._watches: dict[tuple[str, str, str], _Watch] = {}  # by rule, target and drafter
        self._trials: list[Trial] = []

    def load(self, book: RuleBook) -> list[Ruling]:
        """Another version. Rules and canaries that are as they were go on where they are."""
        if book == self.book:
            return []
        trials = {each.canary: each for each in self._trials if book.dry_run == self.book.dry_run}
        self.book, self.label = book, book.label
        self._watches = {key: watch for key, watch in self._watches.items() if watch.rule in book.rules}
        self._trials = [trials[each] if each in trials else Trial(each) for each in book.canaries]
        words = f"{self.label}: rules {len(book.rules)}, canaries {len(book.canaries)}"
        return [Ruling("guardrails", "loaded", Scope(), words, self.label, book.dry_run)]

    @property
    def steering(self) -> Steering:
        tripped = [each for each in self._watches.values() if each.state is _State.TRIPPED and not self._dry(each.rule)]
        limiting = (each for each in tripped if each.rule.action in {"cap_k", "other_drafter", "off"})
        restrictions = tuple(Restriction(each.scope, each.rule.k or 0, each.rule.instead) for each in limiting)
        return Steering(restrictions, tuple(each.split for each in self._trials))

    def drifted(self, session: Scope) -> bool:
        """Whether a rule on its drafter's drafts has fired, and not recovered."""
        unwell = (each for each in self._watches.values() if each.state is not _State.WATCHING)
        return any(each.rule.signal in _OF_DRAFTS and each.scope.covers(session) for each in unwell)

    def add(self, seen: Reading, now: float) -> list[Ruling]:
        """A round or an answer is over. Time passes by these alone: without traffic there is nothing to probe with."""
        rulings = []
        for watch in self._watches.values():
            if watch.state is _State.TRIPPED and now >= watch.until:
                watch.state = _State.PROBING
                watch.detector.again()
                rulings.append(self._ruling(watch, "probing", f"{watch.rule.reprobe_s:g} s have passed"))
        for rule in self.book.rules:
            if (found := self._watch(rule, seen)) is not None:
                rulings += self._judge(found, seen, now)
        for trial in self._trials:
            if (verdict := trial.add(seen)) is not None:
                rulings.append(self._settle(trial, verdict.words, promoted=not verdict.bad, dry_run=self.book.dry_run))
        return rulings

    def _watch(self, rule: Rule, seen: Reading) -> _Watch | None:
        """None if the reading is not the rule's concern."""
        scope, of_drafts = seen.scope, rule.signal in _OF_DRAFTS
        if rule.tenant not in (ANY, scope.tenant) or rule.domain not in (ANY, scope.domain):
            return None
        drafter = seen.proposer if of_drafts else ANY if rule.drafter == ANY else scope.drafter
        if not drafter or rule.drafter not in (ANY, drafter, seen.drafter):
            return None
        key = rule.name, scope.model, drafter
        if key not in self._watches:
            self._watches[key] = _Watch(rule, Scope(drafter, scope.model, rule.tenant, rule.domain), detector_of(rule))
        return self._watches[key]

    def _judge(self, watch: _Watch, seen: Reading, now: float) -> Iterator[Ruling]:
        rule, finding, before = watch.rule, watch.detector.add(seen, now), watch.state
        if finding is None or before is _State.TRIPPED:
            return
        watch.state, watch.until = _State.TRIPPED if finding.bad else _State.WATCHING, now + rule.reprobe_s
        if finding.bad:
            yield self._ruling(
                watch, "fired" if before is _State.WATCHING else "confirmed", f"{finding.words}; {rule.action}"
            )
            for trial in self._trials if rule.action == "roll_back" else ():
                if trial.split.share and watch.scope.drafter in (ANY, trial.canary.candidate):
                    yield self._settle(trial, f"by the rule {rule.name}", promoted=False, dry_run=self._dry(rule))
        elif before is _State.PROBING:
            yield self._ruling(watch, "recovered", finding.words)

    def _settle(self, trial: Trial, words: str, *, promoted: bool, dry_run: bool) -> Ruling:
        if not dry_run:
            trial.split, trial.over = replace(trial.split, share=float(promoted)), True
        event = "promoted" if promoted else "rolled_back"
        return Ruling("canary", event, Scope(trial.canary.candidate), words, self.label, dry_run)

    def _dry(self, rule: Rule) -> bool:
        return rule.dry_run or self.book.dry_run

    def _ruling(self, watch: _Watch, event: str, words: str) -> Ruling:
        return Ruling(watch.rule.name, event, watch.scope, words, self.label, self._dry(watch.rule))
