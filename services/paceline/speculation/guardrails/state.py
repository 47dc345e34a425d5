"""The state that replicas exchange and keep over a restart, as one JSON entry per rule or canary.

Merging is idempotent and does not depend on order, so replicas need no lock and no leader. Each merges what is stored
into its own state and writes the result back. An update lost to a concurrent write, an eviction or a failover is
written again by any replica that knows it. Times are Unix times.
"""

import hashlib
from typing import Literal

from pydantic import BaseModel, ConfigDict, Field

from paceline.speculation.guardrails.rules import Canary, Rule, RuleBook

Phase = Literal["watching", "probing", "fired"]


class _State(BaseModel):
    """Unknown fields are ignored, because replicas of two releases run side by side during an upgrade."""

    model_config = ConfigDict(frozen=True, allow_inf_nan=False, defer_build=True)


class Baseline(_State):
    """Weighted moments of the acceptance rates of one replica's healthy sessions. The one with more rounds wins."""

    time: float = 0.0  # Of the last update.
    sessions: int = Field(0, ge=0)
    rounds: int = Field(0, ge=0)
    weight: float = Field(0.0, ge=0)
    mean: float = 0.0
    mean_square: float = 0.0
    mean_inverse_rounds: float = 0.0


class Total(_State):
    """A running total that one replica owns. The latest wins."""

    time: float
    value: float


class Evidence(_State):
    """What a detector shares. The dictionaries are keyed by replica."""

    baselines: dict[str, Baseline] = {}
    log_ratios: dict[str, Total] = {}
    tokens_by_minute: dict[str, dict[int, int]] = {}


class Transition(_State):
    """A monitor's last change of phase. The latest wins."""

    time: float = 0.0
    phase: Phase = "watching"
    message: str = ""


class MonitorState(_State):
    model: str
    drafter: str
    last: Transition
    evidence: Evidence


class RuleState(_State):
    monitors: tuple[MonitorState, ...]


class Sample(_State):
    """Running count, mean and sum of squared deviations."""

    count: int = Field(0, ge=0)
    mean: float = 0.0
    squares: float = Field(0.0, ge=0)

    def __add__(self, other: Sample) -> Sample:
        count, gap = self.count + other.count, other.mean - self.mean
        share = other.count / max(1, count)
        squares = self.squares + other.squares + gap**2 * self.count * share
        return Sample(count=count, mean=self.mean + gap * share, squares=squares)


class Arm(_State):
    """The sessions of one of a canary's two models."""

    tau: Sample = Sample()
    speed: Sample = Sample()

    def __add__(self, other: Arm) -> Arm:
        return Arm(tau=self.tau + other.tau, speed=self.speed + other.speed)


class Outcome(_State):
    """The result of a canary trial. A rollback wins over a promotion."""

    event: Literal["promoted", "rolled_back"]
    message: str


class TrialState(_State):
    outcome: Outcome | None
    arms: dict[str, tuple[Arm, Arm]]  # By replica: the candidate and the incumbent. The one with most sessions wins.


class SavedRules(_State):
    """The last valid rules file. The one loaded last wins."""

    time: float
    book: RuleBook


def rule_key(rule: Rule) -> str:
    """Name the entry after the whole definition, so that an edited rule starts afresh."""
    return f"rule-{_digest(rule)}"


def canary_key(canary: Canary, book: RuleBook) -> str:
    return f"canary-{_digest(canary)}{'-dry-run' * book.dry_run}"


def state_keys(book: RuleBook) -> set[str]:
    return {*map(rule_key, book.rules), *(canary_key(canary, book) for canary in book.canaries)}


def _digest(definition: Rule | Canary) -> str:
    return hashlib.sha256(definition.model_dump_json(exclude_defaults=True).encode()).hexdigest()[:16]
