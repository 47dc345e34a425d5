"""Divides a session's drafting between its verifier's head and a remote drafter.

requested drafter      head   remote drafter
`head`                 yes    none
none, with a fixed K   yes    none, since every round would wait for it; the default if there is a prediction
none or `auto`         yes    as requested
any other              no     as requested

Without a K or a named drafter, the verifier also continues the head's drafts with a lookup.
"""

from dataclasses import replace
from typing import NamedTuple

from paceline.common.types.messages import HEAD, NGRAM
from paceline.common.types.params import SpeculationMode
from paceline.common.types.workers import AUTO, VerifierInfo
from paceline.router.rounds.sessions.session import SessionSpec
from paceline.speculation.steering import Scope, Steering


class DraftSources(NamedTuple):
    max_head_drafts: int
    remote_drafter: str | None  # empty selects the draft worker's default
    max_lookup_drafts: int = 0


def draft_sources(
    spec: SessionSpec, verifier: VerifierInfo, steering: Steering, *, head_is_fallback: bool = False
) -> DraftSources:
    """``head_is_fallback`` says that a guardrail has replaced the session's remote drafter with the head."""
    mode, requested_k = spec.speculation.mode, spec.speculation.max_draft_tokens
    if mode is SpeculationMode.OFF or requested_k == 0:
        return DraftSources(0, None)
    remote = None if spec.drafter == HEAD else spec.drafter
    if verifier.head is None or not (spec.drafter in {"", AUTO, HEAD} or head_is_fallback):
        return DraftSources(0, remote)
    scope = Scope(verifier.head.model_id, verifier.model_id, spec.tenant, spec.domain)
    limits = steering.limits(scope, with_lookups=False)
    max_drafts = min(limits.max_k, verifier.max_draft_tokens, requested_k or limits.max_k)
    if max_drafts and mode is SpeculationMode.FIXED and not spec.drafter and not spec.prediction:
        remote = None
    max_lookups = 0
    if max_drafts and requested_k is None and spec.drafter in {"", AUTO}:
        max_lookups = steering.limits(replace(scope, drafter=NGRAM), with_lookups=False, head=scope.drafter).max_k
    return DraftSources(max_drafts, limits.fallback or remote, max_lookups)
