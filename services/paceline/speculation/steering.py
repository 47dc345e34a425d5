"""Guardrail decisions as the rounds apply them: draft length limits, fallback drafters and canary splits.

Drafters are identified by model id. The ``auto`` drafter has the id of the draft model that it wraps, but that model
and each of its lookups can be restricted separately.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, replace

from paceline.common.types.messages import PREDICTION
from paceline.common.types.params import MAX_DRAFT_TOKENS

ANY = "*"
LOOKUP_MODELS = ("ngram", "continuation")  # the model ids of the lookups within `auto`
ALL_LOOKUPS = (*LOOKUP_MODELS, PREDICTION)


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
    includes_lookups: bool = False  # of the sessions that use the scope's draft model or head


@dataclass(frozen=True, slots=True)
class DraftLimits:
    """The combined effect of all restrictions on one session's drafter."""

    max_k: int = MAX_DRAFT_TOKENS
    by_proposer: tuple[tuple[str, int], ...] = ()  # lower limits within `auto`, as (model id, draft tokens)
    fallback: str = ""
    model_disabled: bool = False  # the draft model is off, although the lookups of `auto` may not be


UNLIMITED = DraftLimits()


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
class VersionOffer:
    """A learned version of the drafter, and the sessions that may use it."""

    model_id: str
    target: str
    tenants: frozenset[str]

    def covers(self, session: Scope) -> bool:
        return session.model == self.target and not self.tenants.isdisjoint((ANY, session.tenant))


@dataclass(frozen=True, slots=True)
class Steering:
    """All restrictions and canary splits currently in force."""

    restrictions: tuple[Restriction, ...] = ()
    splits: tuple[CanarySplit, ...] = ()
    versions: tuple[VersionOffer, ...] = ()  # in order of preference

    def versions_for(self, session_id: str, session: Scope) -> list[str]:
        excluded = self.deprioritised(session_id)
        return [offer.model_id for offer in self.versions if offer.covers(session) and offer.model_id not in excluded]

    def strictest(self, session: Scope, models: Sequence[str] = ()) -> Restriction | None:
        """``models`` are those that draft for the session beside a lookup, if ``session.drafter`` is one."""
        covering = (
            limit
            for limit in self.restrictions
            if limit.scope.covers(session)
            or (limit.includes_lookups and any(limit.scope.covers(replace(session, drafter=model)) for model in models))
        )
        return min(covering, key=lambda limit: (limit.max_k, not limit.fallback), default=None)

    def limits(
        self, session: Scope, *, with_lookups: bool, with_prediction: bool = False, head: str = ""
    ) -> DraftLimits:
        """Return the limits on the session's draft model and, for ``auto``, on its lookups. ``head`` is a model id."""
        if not self.restrictions:
            return UNLIMITED
        lookups = ALL_LOOKUPS if with_prediction else LOOKUP_MODELS
        proposers = dict.fromkeys((session.drafter, *(lookups if with_lookups else ())))
        found = {}
        for model in proposers:
            beside = (session.drafter, head) if model in ALL_LOOKUPS else ()
            if limit := self.strictest(replace(session, drafter=model), beside):
                found[model] = limit
        max_k = max(found[model].max_k if model in found else MAX_DRAFT_TOKENS for model in proposers)
        return DraftLimits(
            max_k,
            tuple((model, limit.max_k) for model, limit in found.items() if limit.max_k < max_k),
            next((limit.fallback for limit in found.values() if limit.fallback), ""),
            session.drafter in found and not found[session.drafter].max_k,
        )

    def deprioritised(self, session_id: str) -> set[str]:
        """Return the draft models that the session uses only if no other is available."""
        return {split.deprioritised(session_id) for split in self.splits}


@dataclass(frozen=True, slots=True)
class FiredRule:
    rule: str
    state: str  # fired, or probing while the action is lifted to measure again
    scope: Scope
    message: str
    dry_run: bool


@dataclass(frozen=True, slots=True)
class CanaryStatus:
    candidate: str
    incumbent: str
    state: str  # running, promoted, rolled_back, or fixed by a share of 0 or 1 in the file
    share: float  # of sessions that the candidate receives now
    message: str
    dry_run: bool
