"""Guardrail decisions as the rounds apply them: draft length limits, fallback drafters and canary splits.

Drafters are identified by model id. The ``auto`` drafter has the id of the draft model that it wraps.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

ANY = "*"


@dataclass(frozen=True, slots=True)
class Scope:
    """Selects sessions by draft model, target model, tenant and domain. ``ANY`` matches every value."""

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
    """Limits sessions in scope to ``max_k`` draft tokens, unless the drafter ``fallback`` is available to switch to."""

    scope: Scope
    max_k: int
    fallback: str = ""


@dataclass(frozen=True, slots=True)
class CanarySplit:
    """Assigns the fraction ``share`` of sessions to a candidate draft model, and the rest to the incumbent."""

    candidate: str
    incumbent: str
    share: float

    def deprioritised(self, session_id: str) -> str:
        """Return the model that the session is not assigned to. This is stable across routers and resumes."""
        bucket = int.from_bytes(hashlib.blake2b(f"{self.candidate} {session_id}".encode(), digest_size=4).digest())
        return self.incumbent if bucket < self.share * 2**32 else self.candidate


@dataclass(frozen=True, slots=True)
class Steering:
    """All restrictions and canary splits currently in force."""

    restrictions: tuple[Restriction, ...] = ()
    splits: tuple[CanarySplit, ...] = ()

    def strictest(self, session: Scope) -> Restriction | None:
        covering = (limit for limit in self.restrictions if limit.scope.covers(session))
        return min(covering, key=lambda limit: (limit.max_k, not limit.fallback), default=None)

    def deprioritised(self, session_id: str) -> set[str]:
        """Return the draft models that the session uses only if no other is available."""
        return {split.deprioritised(session_id) for split in self.splits}
