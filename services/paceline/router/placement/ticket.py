"""A request's place in the fair queue. Times are seconds on the caller's clock."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field

from paceline.common.types.errors import PacelineError
from paceline.common.types.requests import UNRESTRICTED, Quota
from paceline.router.placement.load import Prefill

SLOT = ""  # the resource that all models share; the others are named by their model


@dataclass(frozen=True, slots=True)
class Work:
    prompt_tokens: int = 0
    output_tokens: int = 0

    @property
    def tokens(self) -> int:
        """The total, at least 1: if failing requests were free, they could occupy slots for ever."""
        return max(1, self.prompt_tokens + self.output_tokens)


@dataclass(slots=True, eq=False)
class Ticket:
    """The claim of one choice of a request, through all its fallbacks. The queue sets ``has_slot`` onwards."""

    tenant: str = ""
    quota: Quota = UNRESTRICTED
    max_work: Work = Work()
    has_begun: bool = False  # refusing it would waste its response, so it is never late
    num_fallbacks: int = 0  # models that it would try next, each of which needs a part of the timeout
    on_decision: Callable[[PacelineError | None], None] = lambda _: None  # gets a refusal, or None with a slot
    has_slot: bool = False
    waits_for: str | None = None  # a resource
    prefill: Prefill = field(default_factory=lambda: Prefill(0, {}))
    expected_tokens: int = 0  # of its prefill, on the verifier that has cached most
    arrived_at: float = 0.0
    admitted_at: float = 0.0
    latest_start_at: float = math.inf  # to meet the target; never after ``timeout_at``
    timeout_at: float = math.inf
    charges: dict[str, float] = field(default_factory=dict)  # estimated tokens, by resource

    def notify(self, on_decision: Callable[[PacelineError | None], None]) -> None:
        """Name who gets the decision that ends its next wait."""
        self.on_decision = on_decision

    def is_late(self, now: float) -> bool:
        return not self.has_begun and now > self.latest_start_at

    def is_overdue(self, now: float) -> bool:
        return not self.has_begun and now >= self.timeout_at
