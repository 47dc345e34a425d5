"""What the policy knows about a draft request, its session and the lookups' guess."""

import math
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from paceline.common.types.messages import Proposal, VerifierLoad
from paceline.common.types.params import SamplingParams
from paceline.speculation.pricing import FREE, Prices


class SessionText(Protocol):
    """The part of a ``DraftSession`` that the policy reads."""

    session_id: str
    tokens: list[int]
    prompt_len: int
    sampling: SamplingParams


@dataclass(frozen=True, slots=True)
class DraftRequest:
    """A request for up to ``max_tokens`` draft tokens after the first ``base_len`` tokens of an open session."""

    session_id: str
    base_len: int
    max_tokens: int  # K >= 1
    budget_s: float = math.inf  # time from the start of the batch until the proposal is useless
    prices: Prices = FREE
    hint: tuple[int, ...] = ()  # a lookup's guess at the same positions
    alternative_gain: float = 0.0  # expected net gain of that guess, in tokens; a model that cannot beat it is not run
    proposer_limits: tuple[tuple[str, int], ...] = ()  # guardrail limits within `auto`, as (model id, draft tokens)
    max_lookup_tokens: int = 0  # if greater than ``max_tokens``, the limit for confident lookups
    load: VerifierLoad | None = None

    def __post_init__(self) -> None:
        assert self.base_len > 0, self
        assert self.max_tokens > 0, self

    @property
    def lookup_limit(self) -> int:
        return max(self.max_tokens, self.max_lookup_tokens)

    def lookup_length(self, match_len: int) -> int:
        """Return the limit after a match of this length. Scoring a long draft after a short match would waste time."""
        if self.prices.token_s:
            return min(self.lookup_limit, 1 + 3 * match_len)
        return max(self.max_tokens, min(self.max_lookup_tokens, 8 * match_len))  # a path, or a fixed K


class Guess(NamedTuple):
    """A lookup's tokens, how many of them are worth verifying, and their expected net gain."""

    proposal: Proposal
    length: int
    gain: float
