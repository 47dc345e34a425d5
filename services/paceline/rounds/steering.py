"""What guardrails have a router's rounds do: fewer drafts, another drafter's, or none; and who gets a canary.

Drafters are told apart by their model's id. A session that is paired with ``auto`` is paired with the model in it.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

ANY = "*"


@dataclass(frozen=True, slots=True)
class Scope:
    """Sessions by their drafter's model, target, tenant and domain; ANY is all."""

    drafter: str = ANY
    model: str = ANY
    tenant: str = ANY
    domain: str = ANY

    def covers(self, other: Scope) -> bool:
        return (
            self.drafter in (ANY, other.drafter)
            and self.model in (ANY, other.model)
            and self.tenant in (ANY, other.tenant)
            and self.domain in (ANY, other.domain)
        )


@dataclass(frozen=True, slots=True)
class Restriction:
    """So many drafts at most, unless the drafter named ``instead`` can be had."""

    scope: Scope
    max_k: int
    instead: str = ""


@dataclass(frozen=True, slots=True)
class Split:
    """A share of the sessions is the candidate's."""

    candidate: str
    incumbent: str
    share: float

    def passed_over(self, session_id: str) -> str:
        """The one of the two that a session is not for: the same at every router, and after a resume."""
        lot = int.from_bytes(hashlib.blake2b(f"{self.candidate} {session_id}".encode(), digest_size=4).digest())
        return self.incumbent if lot < self.share * 2**32 else self.candidate


@dataclass(frozen=True, slots=True)
class Steering:
    """All that is in force."""

    restrictions: tuple[Restriction, ...] = ()
    splits: tuple[Split, ...] = ()

    def strictest(self, session: Scope) -> Restriction | None:
        covering = (each for each in self.restrictions if each.scope.covers(session))
        return min(covering, key=lambda each: (each.max_k, not each.instead), default=None)

    def passed_over(self, session_id: str) -> set[str]:
        """Models that a session gets only if there is no other."""
        return {each.passed_over(session_id) for each in self.splits}
