"""Decides whether a round counts for a rule, and against which draft model."""

from paceline.common.types.messages import HEAD
from paceline.common.types.workers import AUTO, FALLBACK
from paceline.speculation.guardrails.readings import Reading
from paceline.speculation.guardrails.rules import MODEL_DRAFTERS, Rule
from paceline.speculation.steering import ALL_LOOKUPS, ANY

DRAFT_SIGNALS = frozenset({"acceptance", "drift", "calibration"})
WHOLE_SESSIONS = (ANY, AUTO, FALLBACK)  # as a rule's drafter, these stand for all that drafts for a session


def attribute(rule: Rule, reading: Reading) -> str:
    """Return the id of the draft model that this round is counted against.

    It is ``ANY`` if the rule aggregates over all drafters, and empty if the rule ignores the round.
    """
    if rule.signal in DRAFT_SIGNALS:
        return reading.proposer if _judges_proposer(rule, reading) else ""
    if rule.drafter == ANY:
        return ANY
    is_proposer = rule.drafter in (reading.proposer, reading.drafter)
    if rule.signal == "tokens_per_round" and rule.drafter not in WHOLE_SESSIONS:
        # A round without accepted drafts counts against every drafter that could have supplied some.
        return reading.proposer if is_proposer else "" if reading.accepted else _available_model(rule.drafter, reading)
    if rule.drafter in (reading.scope.drafter, reading.selected):
        return reading.scope.drafter
    return (reading.proposer or reading.scope.drafter) if is_proposer else ""


def _judges_proposer(rule: Rule, reading: Reading) -> bool:
    """Lookups cost so little that even unlikely drafts are verified, so a rule must name them to judge them."""
    if rule.drafter in (reading.proposer, reading.drafter):
        return True
    is_incidental = reading.proposer in ALL_LOOKUPS and reading.proposer != reading.selected
    return rule.drafter in (ANY, reading.selected) and not is_incidental


def _available_model(name: str, reading: Reading) -> str:
    """Resolve a drafter name or model id to a model id. Returns "" if this request cannot use that drafter."""
    paired = reading.scope.drafter
    if name in (HEAD, reading.head):
        return reading.head
    if name in (paired, reading.selected):
        return paired
    if reading.selected not in (AUTO, FALLBACK):
        return ""
    if name in ALL_LOOKUPS:
        return name
    return paired if name in MODEL_DRAFTERS and paired not in ALL_LOOKUPS else ""
