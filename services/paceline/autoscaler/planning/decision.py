"""A scaling decision and its reason."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from paceline.common.types.workers import Side

POOL_NAMES = {Side.VERIFIER: "verifiers", Side.DRAFT: "draft workers"}


class Reason(StrEnum):
    STEADY = "steady"
    LOAD = "load"
    PROBE = "probe"
    FALLBACK = "fallback"
    NO_METRICS = "no_metrics"
    IMPLAUSIBLE = "implausible"
    COOLDOWN = "cooldown"
    SETTLING = "settling"
    IN_FLIGHT = "in_flight"
    UNSCHEDULABLE = "unschedulable"
    BUDGET = "budget"
    LIMIT = "limit"
    RESERVE = "reserve"
    THROTTLED = "throttled"
    UNREACHABLE = "unreachable"
    # Set by the code that applies a decision:
    DRY_RUN = "dry_run"
    CONFLICT = "conflict"
    OTHER_OWNER = "other_owner"
    API_ERROR = "api_error"


@dataclass(frozen=True, slots=True)
class Decision:
    reason: Reason
    message: str  # the cause
    change: tuple[Side, int] | None = None  # a pool and its new size
    hold_s: float = 0.0  # maximum remaining duration of a hold
    evidence: str = ""  # the forecast, the prediction and the observations
    sizes: Mapping[Side, int] = field(default_factory=dict)  # of the scaled pools, before the change
    needed: Mapping[Side, int] = field(default_factory=dict)  # by the current load, whatever the limits; if known

    def __str__(self) -> str:
        action = f"scale {POOL_NAMES[self.change[0]]} to {self.change[1]}" if self.change else "no change"
        hold = f", for up to {self.hold_s:.0f} s" if self.hold_s else ""
        return f"{action} ({self.reason}{hold}): {'; '.join(filter(None, (self.message, self.evidence)))}"


def count_workers(sizes: Mapping[Side, int]) -> str:
    """Return a phrase such as "2 verifiers and 1 draft worker"."""
    names = {side: POOL_NAMES[side].removesuffix("s" if size == 1 else "") for side, size in sizes.items()}
    return " and ".join(f"{size} {names[side]}" for side, size in sizes.items())
